"""Tests of the excerpts and match ranges from which search snippets are made."""

from __future__ import annotations

import random

import pytest

from mailraft.mime import excerpts
from mailraft.mime.excerpts import EXCERPT_MAX_CHARS, build_excerpt, fold_needles
from mailraft.mime.folding import build_matcher, fold_in_pieces, fold_text

FILLER = "lorem ipsum dolor sit amet " * 20


def highlight(text: str, *values: str) -> str | None:
    """Return the excerpt with its matches in brackets, and … where it was cut."""
    excerpt = build_excerpt(text, fold_needles(values))
    if excerpt is None:
        return None
    marked = excerpt.text
    for start, end in reversed(excerpt.matches):
        marked = f"{marked[:start]}[{marked[start:end]}]{marked[end:]}"
    return "…" * excerpt.has_text_before + marked + "…" * excerpt.has_text_after


@pytest.mark.parametrize(
    ("text", "values", "expected"),
    [
        ("Dear Mr MÜLLER,", ["muller"], "Dear Mr [MÜLLER],"),
        ("Straße und Straße 5", ["5", "strasse"], "[Straße] und [Straße] [5]"),
        ("Maß halten", ["mas"], "[Maß] halten"),
        ("Cafe\u0301 cafe\u0301s", ["café"], "[Cafe\u0301] [cafe\u0301]s"),
        ("ﬁne ofﬁce", ["ice"], "ﬁne of[ﬁce]"),
        ("a in\u00advoi\u200bce \u00ad b", ["invoice"], "a [in\u00advoi\u200bce] \u00ad b"),
        ("😀😀 𝐁old", ["bold"], "😀😀 [𝐁old]"),
        ("\u1112\u1161\u11ab\u1100\u1173\u11af", ["한"], "[\u1112\u1161\u11ab]\u1100\u1173\u11af"),
        ("ﾃﾞｰﾀ です", ["デー"], "[ﾃﾞｰ]ﾀ です"),
        (" 今日は 会\r\n議 です", ["会議"], "今日は [会 議] です"),
        ("\r\n one\r\n\t two \r\n", ["one two"], "[one two]"),
        ("77 770 177 77", [" 77 "], "[77] 770 177 [77]"),
        ("banana band", ["ana", "ban"], "[banana] [ban]d"),
        ("nothing here", ["else"], None),
        ("only spaces", [" ", "\u00ad"], None),
        ("", ["a"], None),
    ],
)
def test_matches_refer_to_the_original_text(
    text: str, values: list[str], expected: str | None
) -> None:
    """Ranges cover the original characters, even where folding adds or removes characters."""
    assert highlight(text, *values) == expected


def test_excerpt_is_cut_between_words() -> None:
    """An excerpt of a long text shows whole words on both sides of the match."""
    marked = highlight(f"{'ßß ' * 5000}{FILLER}Needle {FILLER}", "needle") or ""
    before, _, after = marked.partition("[Needle]")
    assert (before[0], after[-1]) == ("…", "…")
    assert 30 < len(before) < len(after)
    assert set(f"{before[1:]} {after[:-1]}".split()) == set(FILLER.split())


def test_excerpt_shows_the_most_terms() -> None:
    """A place with several of the search strings is preferred to an earlier one with fewer."""
    text = f"red {FILLER} green {FILLER} green and red {FILLER} red green"
    assert "[green] and [red]" in (highlight(text, "red", "green") or "")


def test_end_of_excerpt_is_not_the_end_of_a_word() -> None:
    """A trailing space in a search string does not match where the text was merely cut."""
    marked = highlight("key " + "7" * 1000, "key", "7" * 40 + " ") or ""
    assert marked == f"[key] {'7' * (EXCERPT_MAX_CHARS - 4)}…"


def test_match_longer_than_an_excerpt() -> None:
    """A match that does not fit is highlighted from its start to the end of the excerpt."""
    phrase = "".join(f"{number:04}" for number in range(2000))
    assert highlight(f"{FILLER}{phrase} end", phrase) == f"…[{phrase[:EXCERPT_MAX_CHARS]}]…"


def test_work_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The text is folded about once, however many search strings and matches there are."""
    folded_chars = 0

    def count_and_fold(text: str) -> str:
        nonlocal folded_chars
        folded_chars += len(text)
        return fold_text(text)

    needles = fold_needles("e " * number for number in range(1, 100))
    assert len(needles) == excerpts.NEEDLES_MAX
    monkeypatch.setattr(excerpts, "fold_text", count_and_fold)
    text = "é " * 100_000 + "éx" * 100_000
    assert build_excerpt(text, needles)
    assert folded_chars < len(text) + 250_000


@pytest.mark.parametrize("seed", range(4))
def test_random_texts(seed: int) -> None:
    """A text has an excerpt exactly if a search finds it, and each range contains the needle."""
    generator = random.Random(seed)
    alphabet = [*"abAB  ßéﬁ日本ｶ😀", "e\u0301", "\u00ad", "\r\n", "\u1112\u1161", "ｶﾞ", "\u00a0"]
    for _ in range(100):
        text = "".join(generator.choices(alphabet, k=generator.choice((5, 50, 400, 4000))))
        start = generator.randrange(len(text))
        value = text[start : start + generator.randint(1, 12)] + generator.choice(("", "", "a"))
        needle = fold_text(value).strip()
        excerpt = build_excerpt(text, fold_needles([value]))
        is_match = bool(needle) and build_matcher(value)("".join(fold_in_pieces(text)).strip(" "))
        assert (excerpt is not None) == is_match, (text, value)
        if excerpt is None:
            continue
        assert len(excerpt.text) <= EXCERPT_MAX_CHARS
        assert excerpt.text in " ".join(text.split())
        bounds = [each for match in excerpt.matches for each in match]
        assert bounds == sorted(set(bounds))
        found = [needle in fold_text(excerpt.text[start:end]) for start, end in excerpt.matches]
        assert any(found), (text, value)
        assert all(found[1:-1]), (text, value)  # The ends of the excerpt may cut a match.
