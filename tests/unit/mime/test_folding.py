"""The normalization of text for searching."""

import unicodedata

import pytest

from mailraft.mime.folding import FOLDED_MAX_CHARS, fold_in_pieces, fold_text


@pytest.mark.parametrize(
    ("text", "plain"),
    [
        ("Résumé for MÜLLER", "resume for muller"),
        ("Straße, GROẞ", "strasse, gross"),
        ("Łódź, Ørsted, Đorđe, Þór, Æsir, cœur", "lodz, orsted, dorde, thor, aesir, coeur"),
        ("İstanbul ISPARTA ısparta", "istanbul isparta isparta"),
        ("Tiếng Việt ở Đà Nẵng, ơ ư", "tieng viet o da nang, o u"),
        ("Ёлка; Ἀθῆναι, Ὀδυσσεύς", "елка; αθηναι, οδυσσευσ"),
        ("Ｆｕｌｌ　ｗｉｄｔｈ, ﬁnal, 𝐁𝐨𝐥𝐝, №", "full width, final, bold, no"),
        ("שָׁלוֹם مُحَمَّد أحمد", "שלום محمد احمد"),
        ("so\u00adft ze\u200bro ❤\ufe0f", "soft zero ❤"),
        ("don’t don´t “so” – so", "don't don't \"so\" - so"),
        ("two\r\n \t words\u00a0here", "two words here"),
        ("会\r\n議 資料 abc", "会議資料 abc"),
        ("회의 자료", "회의자료"),
        ("葛\U000e0100城", "葛城"),
        ("Body 77 ", "body 77 "),
        (" 会議 ", "会議"),
        ("", ""),
    ],
)
def test_equivalent_spellings_fold_alike(text: str, plain: str) -> None:
    """Case, accents and variant characters are normalized, in composed and in decomposed text."""
    for form in ("NFC", "NFD"):
        assert fold_text(unicodedata.normalize(form, text)) == plain


@pytest.mark.parametrize("text", ["がぎ ｶﾞ", "हिन्दी की", "ภาษาไทย ที่นี่"])
def test_significant_marks_are_kept(text: str) -> None:
    """Marks in kana and in Indic and Southeast Asian scripts are kept, because they change the
    word.
    """
    composed = unicodedata.normalize("NFKC", text).replace(" ", "")
    assert fold_text(text).replace(" ", "") == composed


@pytest.mark.parametrize(
    ("text", "plain"), [("word é \r\n\t ", "word e "), ("a ", "a "), ("x", "x"), ("会\n", "会")]
)
def test_a_long_text_is_folded_in_pieces(text: str, plain: str) -> None:
    """Folding a long text in pieces loses nothing and still collapses each run of whitespace."""
    times = 3 * FOLDED_MAX_CHARS // len(text)
    assert "".join(fold_in_pieces(text * times)) == plain * times
