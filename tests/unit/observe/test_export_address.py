"""The default address of the metrics port. No test here opens a socket."""

import pytest

from kvledger.observe.export.address import default_address


@pytest.mark.parametrize(
    ("command", "address"),
    [
        ("vllm serve model -tp 2 --hf-token x", ("", 28000)),
        ("vllm serve model --host 127.0.0.1 --port=8001", ("127.0.0.1", 28001)),
        ("vllm serve model --host=::1 --port 50000", ("::1", 30000)),
        ("vllm serve model --host 0.0.0.0 --ssl_certfile a.pem", ("127.0.0.1", 28000)),
        ("vllm serve model --uds api.sock", ("127.0.0.1", 28000)),
        ("vllm serve model --headless", ("127.0.0.1", 28000)),
        ("vllm serve model -asc 0", ("127.0.0.1", 28000)),
        ("program.py --host 0.0.0.0 --port 1", ("127.0.0.1", 28000)),
    ],
)
def test_the_port_is_no_more_open_than_the_metrics_of_vllm(command, address):
    assert default_address(command.split()) == address


def test_an_argument_wins_over_the_configuration_file(tmp_path):
    file = tmp_path / "my_server.yaml"
    file.write_text("host: localhost\nport: 8001\n")
    assert default_address(["vllm", "serve", "--port=8002", f"--config={file}"]) == ("localhost", 28002)
