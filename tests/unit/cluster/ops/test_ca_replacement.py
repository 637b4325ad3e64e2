"""Tests of replacing the certificate authority in three ordered, resumable steps."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography import x509

from mailraft.cluster.errors import CertificateError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.certs.authority import Step
from mailraft.wire.server.access import Role


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return a directory with a CA and the certificates of a one-node cluster."""
    authority.ensure(tmp_path, authority.names_of([1]))
    return tmp_path


def _load_trusted(directory: Path) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates((directory / "ca.pem").read_bytes())


def _find_signer(directory: Path, name: str) -> x509.Certificate:
    """Return the trusted CA that signed the certificate, or fail the test if there is none."""
    (certificate,) = x509.load_pem_x509_certificates((directory / f"{name}.pem").read_bytes())
    for each in _load_trusted(directory):
        try:
            certificate.verify_directly_issued_by(each)
        except Exception:  # noqa: BLE001, S112  # another authority signed it
            continue
        return each
    pytest.fail(f"no trusted authority signed {name}")


def _read_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_three_steps_lead_to_a_new_authority(directory: Path) -> None:
    """Both CAs are trusted until the last step, and the second step reissues every certificate."""
    (old,) = _load_trusted(directory)
    assert authority.roll(directory, Step.TRUST) == ["ca-next"]
    first, new = _load_trusted(directory)
    assert first == old == _find_signer(directory, "node-1")
    assert sorted(authority.roll(directory, Step.SIGN)) == sorted(
        n for n, _ in authority.names_of([1])
    )
    assert _load_trusted(directory) == [new, old]
    assert _find_signer(directory, "node-1") == _find_signer(directory, "admin") == new
    assert authority.ensure(directory, authority.names_of([1])) == []
    assert authority.roll(directory, Step.FORGET) == ["ca"]
    assert _load_trusted(directory) == [new]
    assert authority.ensure(directory, [("late", Role.SERVICE)]) == ["late"]
    assert _find_signer(directory, "late") == new
    assert not list(directory.glob("ca-next*"))


@pytest.mark.parametrize(
    ("taken", "step", "hint"),
    [
        ((), Step.SIGN, "start with --authority trust"),
        ((), Step.FORGET, "start with --authority trust"),
        ((Step.TRUST,), Step.TRUST, "continue with --authority sign"),
        ((Step.TRUST,), Step.FORGET, "run --authority sign first"),
        ((Step.TRUST, Step.SIGN), Step.SIGN, "start with --authority trust"),
        ((Step.TRUST, Step.SIGN, Step.FORGET), Step.FORGET, "start with --authority trust"),
    ],
)
def test_a_step_out_of_order_changes_nothing(
    directory: Path, taken: tuple[Step, ...], step: Step, hint: str
) -> None:
    """A step that is out of order changes no file, and the hint names the correct next step."""
    for each in taken:
        authority.roll(directory, each)
    before = _read_files(directory)
    with pytest.raises(CertificateError) as raised:
        authority.roll(directory, step)
    assert raised.value.hint == hint
    assert _read_files(directory) == before


def test_an_authority_is_not_forgotten_while_it_is_needed(directory: Path) -> None:
    """The old CA cannot be dropped while a certificate that it signed is still in use."""
    authority.roll(directory, Step.TRUST)
    kept = (directory / "client.pem").read_bytes()
    authority.roll(directory, Step.SIGN)
    (directory / "client.pem").write_bytes(kept)
    with pytest.raises(CertificateError, match="still signed by the old authority: client"):
        authority.roll(directory, Step.FORGET)
    authority.rotate(directory)
    assert authority.roll(directory, Step.FORGET) == ["ca"]


def test_dry_runs_change_nothing(directory: Path) -> None:
    """A dry run changes no file and reports the same certificates as the real run."""
    for step in Step:
        before = _read_files(directory)
        previewed = authority.roll(directory, step, dry_run=True)
        assert authority.rotate(directory, dry_run=True)
        assert _read_files(directory) == before
        assert authority.roll(directory, step) == previewed


def test_nothing_is_issued_without_the_key_of_the_authority(directory: Path) -> None:
    """Without ca.key, both certificate rotation and every step of a CA replacement fail."""
    (directory / "ca.key").unlink()
    for step in Step:
        with pytest.raises(CertificateError):
            authority.roll(directory, step)
    with pytest.raises(CertificateError):
        authority.rotate(directory)


@pytest.mark.parametrize("name", ["ca", "ca-next", "", "../x", "a/b", "a\nb", "ü", ".hidden"])
def test_invalid_certificate_names_are_rejected(directory: Path, name: str) -> None:
    """The CA's own names, and names that are not plain file names, are rejected."""
    before = _read_files(directory)
    with pytest.raises(CertificateError, match="is not a valid certificate name"):
        authority.issue(directory, name, Role.SERVICE)
    assert _read_files(directory) == before


class _SimulatedCrashError(Exception):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("step", Step)
def test_an_interrupted_step_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: Step
) -> None:
    """After a crash at any point of a step, all certificates stay trusted and a rerun completes
    it.
    """
    taken = [Step.TRUST, Step.SIGN, Step.FORGET]
    crashes = 0
    for survives in range(100):
        directory = tmp_path / str(survives)
        authority.ensure(directory, authority.names_of([1]))
        for before in taken[: taken.index(step)]:
            authority.roll(directory, before)
        with monkeypatch.context() as patch:
            _crash_after(patch, survives)
            try:
                authority.roll(directory, step)
            except _SimulatedCrashError:
                crashes += 1
            else:
                break
        for name, _ in authority.names_of([1]):
            if (directory / f"{name}.pem").exists():
                _find_signer(directory, name)
        try:
            authority.roll(directory, step)
        except CertificateError:  # The step had completed except for removing its last file.
            assert not (directory / "ca-next.pem").exists()
        for after in taken[taken.index(step) + 1 :]:
            authority.roll(directory, after)
        (new,) = _load_trusted(directory)
        assert {_find_signer(directory, name) for name, _ in authority.names_of([1])} == {new}
        assert not [path for path in directory.iterdir() if path.suffix not in (".pem", ".key")]
    assert crashes >= {Step.TRUST: 3, Step.SIGN: 10, Step.FORGET: 1}[step]


def _crash_after(patch: pytest.MonkeyPatch, changes: int) -> None:
    """Make file replacements and deletions raise after the given number of them, simulating a
    crash.
    """
    remaining = changes
    for kind in ("replace", "unlink"):
        real = getattr(Path, kind)

        def change(path: Path, *args: object, real: object = real, **kwargs: object) -> object:
            nonlocal remaining
            if path.exists():
                if not remaining:
                    raise _SimulatedCrashError
                remaining -= 1
            return real(path, *args, **kwargs)  # type: ignore[operator]

        patch.setattr(Path, kind, change)
