"""Measure what each step does to a model's text, beside the bytes that it saves.

    python examples/codec_quality.py [MODEL] [--tokens 32]

This is a short run of ``kvlane codec compare``: 16 contexts of 128 tokens, and tables from as few.
"""

import argparse

from host_driver.cli.main import main

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("model", nargs="?", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--tokens", default="32", help="the length of each answer")
options = parser.parse_args()
sizes = ["--contexts=16", "--tokens=128", f"--answer-tokens={options.tokens}"]
main(["codec", "compare", *sizes, "--", options.model])
