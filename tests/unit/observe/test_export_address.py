"""The default address of the metrics port. No test here opens a socket."""

import re
from pathlib import Path

import pytest

from kvledger.observe.export.address import default_address, port_beside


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


@pytest.mark.parametrize(("api_port", "port"), [(45535, 65535), (45536, 25536)])
def test_the_port_lies_below_only_if_there_is_no_room_above(api_port, port):
    assert port_beside(api_port) == port


def test_the_helm_chart_has_the_same_numbers():
    template = (Path(__file__).parents[3] / "deploy/chart/templates/_metrics.tpl").read_text()
    (above,), (highest,), (below,) = (
        re.findall(rf"{call} (\d+)", template) for call in (r"add \.", r"le \$above", r"sub \.")
    )
    last = int(highest) - int(above)
    assert (port_beside(last), port_beside(last + 1)) == (int(highest), last + 1 - int(below))


@pytest.mark.parametrize(
    ("text", "host"),
    [("", ""), ("port:\n", ""), ("ssl-certfile: a.pem\n", "127.0.0.1"), ("headless: true", "127.0.0.1")],
)
def test_a_configuration_file_may_be_empty_and_may_close_the_port(tmp_path, text, host):
    (file := tmp_path / "my_server.yaml").write_text(text)
    assert default_address(["vllm", "serve", "--config", str(file)]) == (host, 28000)
