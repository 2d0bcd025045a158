"""Installs public training programs, runs each alone and joined, and writes the table of joined-programs.md.

In a clone of Stretto, after ``make test`` has set up ``.venv``:

    export STRETTO_TEST_PROGRAMS=~/programs              # default: build/programs
    .venv/bin/python tests/proofs/joined                 # all programs
    .venv/bin/python tests/proofs/joined yolo timm       # the others keep their results
    .venv/bin/python tests/proofs/joined --table-only    # takes the results that make proofs-programs has left

The command installs the pinned packages into that folder, with micromamba or conda. It needs root, because it runs each
program without a network. The logs are in ``runs/``. ``results.json`` beside this file has all counts, and the commit
of Stretto for each row.

Programs that are no package are read, at the commit in the table, from your clones in the folder's ``sources/``:
pytorch/examples, karpathy/nanoGPT, karpathy/build-nanogpt, karpathy/minGPT, jingyaogong/minimind,
rasbt/LLMs-from-scratch, eriklindernoren/PyTorch-GAN, kohya-ss/sd-scripts, huggingface/pytorch-image-models and
huggingface/diffusers, all on GitHub. ``.ci/download.py programs`` clones them.
``make proofs`` runs the same programs, and tries each way out. In both commands, a missing program is a failure.
"""

import argparse
import json
import re
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from program_installs import ROOT, Missing
from program_recipes import division, work
from program_results import RESULTS, RUNS, measure, read_measured
from program_runs import ONE_FINAL_MODEL, SHARE, TURNS, is_acceptable
from programs import PROGRAMS

PAGE = ROOT / "docs/details/joined-programs.md"
HEAD = "| program | name and version | without options | weights | if both machines must train |\n" + "|---" * 5 + "|\n"


def describe_weights(joined):
    if (difference := joined.get("difference")) is None:
        return "not compared"
    return f"{difference:.1g}" + ", match" * joined["claims a match"]


def describe(program, alone, results):
    """Return the cells from "without options" on."""
    joined = results[""]
    if not is_acceptable(program, results):
        return f"**fails**: {'; '.join(one['verdict'] for one in results.values())}", "", ""
    if joined["verdict"] == "refused":
        return "refused", "", ""
    caveats = {"warned": "; evaluates a shard", ONE_FINAL_MODEL: f"; needs `{program.options}`"}

    def describe_work(result, name=""):
        share = f", {work(result) / alone['trained']:.0%}" * (result.get("machines", 2) > 1)
        return (name or division(alone, result)) + share + caveats.get(result["verdict"], "")

    both = ""
    if turns := results.get(TURNS):
        both = "no turns" if turns["verdict"] == "refused" else describe_work(turns, "turns")
    elif shared := results.get(SHARE):
        both = f"{describe_work(shared)}; {describe_weights(shared)}"
    return describe_work(joined), describe_weights(joined), both


def row(name, result):
    program = PROGRAMS[name]
    cells = program.title, f"`{name}` {result['version']}", *describe(program, result["alone"], result["joined"])
    return f"| {' | '.join(cells)} |\n"


def record(name, result):
    results = json.loads(RESULTS.read_text()) | {name: result}
    names = [name for name in PROGRAMS if name in results]
    RESULTS.write_text("{\n" + ",\n".join(f'"{name}": {json.dumps(results[name])}' for name in names) + "\n}\n")
    table = HEAD + "".join(row(name, results[name]) for name in names)
    PAGE.write_text(re.sub(r"(^\|.*\n)+", table, PAGE.read_text(), count=1, flags=re.MULTILINE))


def main():
    parser = argparse.ArgumentParser(
        "python tests/proofs/joined", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(PROGRAMS)} [default: all]")
    parser.add_argument("--table-only", action="store_true", help="run nothing, and take the results of the last runs")
    options = parser.parse_args()
    if unknown := set(options.names) - set(PROGRAMS):
        parser.error(f"there is no program {', '.join(sorted(unknown))}; --help lists the names")
    failed = []
    for name in options.names or PROGRAMS:
        try:
            result = read_measured(name) if options.table_only else measure(name)
        except (Missing, AssertionError) as error:
            print(f"{name} has no new result: {str(error)[-1500:]}", flush=True)
            failed.append(name)
            continue
        record(name, result)
        print(row(name, result), end="", flush=True)
        if not is_acceptable(PROGRAMS[name], result["joined"]):
            failed.append(name)
    return f"failed: {', '.join(failed)}. The logs are in {RUNS}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())
