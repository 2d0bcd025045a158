"""Download what the proofs read: data sets into ``$STRETTO_DATA``, or the clones of public programs."""

import argparse
import os
import subprocess
import sys
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("tests", "tests/proofs/joined")]

from program_installs import FOLDER
from programs import PROGRAMS, Source

from stretto.workloads.download import locate
from stretto.workloads.mnist import FASHION
from stretto.workloads.shakespeare import SHAKESPEARE
from stretto.workloads.text import BANKING


def download_data() -> None:
    if not (folder := os.environ.get("STRETTO_DATA")):
        sys.exit("set STRETTO_DATA to a folder for the data")
    for source in (BANKING, FASHION, SHAKESPEARE):
        print(locate(source, Path(folder)))


def clone_programs() -> None:
    repositories = {program.origin.repository for program in PROGRAMS.values() if isinstance(program.origin, Source)}
    for repository in sorted(repositories):
        clone = FOLDER / "sources" / Path(repository).name
        if not clone.exists():
            subprocess.run(["git", "clone", "--bare", f"https://github.com/{repository}", clone], check=True)


if __name__ == "__main__":
    downloads = {"data": download_data, "programs": clone_programs}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=downloads)
    downloads[parser.parse_args().what]()
