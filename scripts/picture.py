"""Makes the manual's picture of vLLM #52360 out of the model's counterexample: `.venv/bin/python scripts/picture.py`.

Needs chromium, or Chrome. Run it again when the counterexample or the page that draws timelines has changed.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from conformance.model import timeline  # noqa: E402
from conformance.refinement import counterexamples  # noqa: E402
from kvledger.cli.timeline import from_json  # noqa: E402

PICTURES = ROOT / "docs" / "pictures"
THEMES = {"light": 1, "dark": 0}
"""By name: what Chromium calls it."""
WIDTH, HEIGHT = 980, 366


def main() -> None:
    """Write one picture per theme."""
    browser = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    if browser is None:
        sys.exit("error: there is no chromium here. Remedy: install it")
    example = counterexamples.load()["no-pins-poison"]
    about = "a block is reused before the copy to the store has read it"
    story = timeline.draw(example.steps, example.breaks, "vLLM #52360", about)
    # The README's readers do not know the names of the model's properties.
    last_step = story["steps"][-1]
    last_step["said"] = last_step["said"].replace(f": {example.breaks} is broken", "")
    drawn = from_json(story)
    PICTURES.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        page, shot = Path(folder, "page.html"), Path(folder, "shot.png")
        page.write_text(drawn.page(), encoding="utf-8")
        for theme, number in THEMES.items():
            command = [
                browser, "--headless", "--disable-gpu", *(["--no-sandbox"] if os.geteuid() == 0 else []), "--hide-scrollbars",
                "--force-device-scale-factor=2",
                f"--blink-settings=preferredColorScheme={number}", "--virtual-time-budget=3000",
                f"--window-size={WIDTH},{HEIGHT}", f"--screenshot={shot}", f"{page.as_uri()}#picture",
            ]  # fmt: skip
            subprocess.run(command, check=True, capture_output=True, timeout=60)
            file = PICTURES / f"vllm-52360-{theme}.png"
            Image.open(shot).convert("RGB").quantize(128, kmeans=1, dither=Image.Dither.NONE).save(file, optimize=True)
            print(f"{file.relative_to(ROOT)}: {file.stat().st_size >> 10} KiB")


if __name__ == "__main__":
    main()
