"""Checks that the manual agrees with itself and with the product.

Usage: check_manual.py [FILE...]

Without arguments it checks all pages, and the references to them in all source files.
"""

import os
import sys
from collections.abc import Iterable, Iterator

from gen_docs import GENERATED
from manual import links
from manual.names import NameChecker
from manual.pages import CONTENTS, Repository

ADVICE = "Declare another program's names on the page: <!-- external names: NAME, NAME -->"


def find_problems(
    repository: Repository, names: NameChecker, paths: Iterable[str] = ()
) -> Iterator[str]:
    """Yield a line for each problem in the given files, or in all files if none is given."""
    unlisted = links.find_unlisted_pages(repository)
    for path in paths or [*repository.pages, *repository.sources]:
        if page := repository.pages.get(path):
            problems = list(links.check_links(repository, page))
            # The changelog describes earlier releases, and generated pages come from the source.
            if path != "CHANGELOG.md" and GENERATED not in page.text:
                problems += names.check(page)
            if path in unlisted:
                problems.append((1, f"the page is not listed in {CONTENTS}"))
        elif path in repository.sources:
            problems = list(links.check_references(repository, repository.sources[path]))
        else:
            problems = [(1, "this is neither a page nor a source file")]
        yield from (f"{path}:{line}: {problem}" for line, problem in sorted(problems))


def main(arguments: list[str]) -> int:
    """Print the problems, and return the exit status."""
    repository = Repository()
    paths = [os.path.relpath(each, repository.root) for each in arguments]
    problems = list(find_problems(repository, NameChecker(repository), paths))
    for problem in problems:
        print(problem)
    if any(each.endswith("` does not exist") for each in problems):
        print(ADVICE)
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
