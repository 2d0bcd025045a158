"""Installs public training programs, runs each alone and joined, and writes the table of joined-programs.md.

In a clone of Stretto, after ``make test`` has set up ``.venv``:

    export STRETTO_TEST_PROGRAMS=~/programs              # default: build/programs
    .venv/bin/python tests/proofs/joined                 # all programs
    .venv/bin/python tests/proofs/joined yolo timm       # the others keep their results
    .venv/bin/python tests/proofs/joined --joined-only   # compares with the recorded runs on one machine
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
from program_recipes import division, find_shortfalls, has_recipe, work
from program_results import RESULTS, RUNS, measure, read_measured, recorded_alone
from program_runs import is_acceptable
from programs import PROGRAMS

PAGE = ROOT / "docs/details/joined-programs.md"
HEAD = "| program | name and version | result | divides | steps | samples of a machine |\n" + "|---" * 6 + "|\n"


def describe(alone, results):
    """Return the cells from "result" on."""
    options, joined = list(results.items())[-1]
    if not is_acceptable(results):
        return f"**fails**: {joined['verdict']}", "", "", ""
    if joined["verdict"] == "refused":
        return f"is refused after {joined['batches']} of {alone['batches']} batches", "", "", ""
    shortfalls = list(find_shortfalls(alone, joined))
    if joined["verdict"] == "warned":
        shortfalls.append("evaluates a shard, with a warning")
    outcome = "works" if has_recipe(alone) else "runs"
    if shortfalls:
        outcome = f"runs, but {', and '.join(shortfalls)}"
    if options:
        cured = [shortfall for shortfall in find_shortfalls(alone, results[""]) if shortfall not in shortfalls]
        faults = [f"it {', and '.join(cured)}"] if cured else []
        if results[""]["verdict"] != "right":
            faults.append(results[""]["verdict"])
        outcome += f". Needs `{options}`, or {'; '.join(faults)}"
    steps = f"{alone['steps']} → {joined['steps']}" if has_recipe(alone) else ""
    return outcome, division(alone, joined), steps, f"{alone['trained']} → {work(joined)}"


def row(name, result):
    cells = PROGRAMS[name].title, f"`{name}` {result['version']}", *describe(result["alone"], result["joined"])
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
    parser.add_argument("--joined-only", action="store_true", help="compare with the recorded runs on one machine")
    parser.add_argument("--table-only", action="store_true", help="run nothing, and take the results of the last runs")
    options = parser.parse_args()
    if unknown := set(options.names) - set(PROGRAMS):
        parser.error(f"there is no program {', '.join(sorted(unknown))}; --help lists the names")
    failed = []
    for name in options.names or PROGRAMS:
        try:
            alone = recorded_alone(name) if options.joined_only else {}
            result = read_measured(name) if options.table_only else measure(name, alone)
        except (Missing, AssertionError) as error:
            print(f"{name} has no new result: {str(error)[-1500:]}", flush=True)
            failed.append(name)
            continue
        record(name, result)
        print(row(name, result), end="", flush=True)
        if not is_acceptable(result["joined"]):
            failed.append(name)
    return f"failed: {', '.join(failed)}. The logs are in {RUNS}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())
