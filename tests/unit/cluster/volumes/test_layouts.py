"""Tests which layouts of disks and mounts count as encrypted and mounted."""

from pathlib import Path

import pytest

from mailraft.cluster.errors import ClusterError
from mailraft.cluster.volumes.directories import MailDirectory
from mailraft.cluster.volumes.policy import VolumePolicy
from mailraft.cluster.volumes.survey import SURVEY_FILE
from volume_layout import LUKS, LVM, VolumeLayout

VOLUME = "/srv/mail store"
DATA = f"{VOLUME}/node-1"
AES_TABLE = "mail: 0 4096 crypt aes-xts-plain64 :64:logon:cryptsetup:5c1d-d0 0 8:16 32768"


@pytest.fixture
def layout(tmp_path, monkeypatch):
    """Return a host with a LUKS volume that is unlocked, but not mounted."""
    created = VolumeLayout(tmp_path / "host", monkeypatch)
    created.add_luks("dm-0")
    return created


def inspect(path=DATA, trusted=()):
    """Return how a data directory is encrypted."""
    policy = VolumePolicy(True, [Path(each) for each in trusted])
    return policy.inspect(MailDirectory(Path(path), "data directory"))


def refuse(path=DATA, trusted=(), reason="VOLUME_NOT_ENCRYPTED"):
    """Assert that a data directory is refused, and return the message with its hint."""
    with pytest.raises(ClusterError) as caught:
        inspect(path, trusted)
    assert caught.value.reason == reason
    return f"{caught.value.message}: {caught.value.hint}"


def test_only_the_volume_of_the_directory_counts(layout):
    """An encrypted volume elsewhere does not help, and the error says how to vouch."""
    layout.mount(VOLUME, "dm-0")
    assert inspect() == "dm-crypt encrypts /dev/mapper/mail"
    error = refuse(f"{VOLUME}2")
    assert "/dev/sda is written without dm-crypt" in error
    assert "the volume /, add that path to trusted_volumes" in error


@pytest.mark.parametrize("second", ["dm-1", "sda1"])
def test_every_device_below_lvm_raid_and_a_partition_counts(layout, second):
    """A logical volume on a partition of a mirror is encrypted only if both halves are."""
    layout.add_luks("dm-1", "mirror")
    layout.add_device("md0", "dm-0", second)
    layout.add_partition("md0p1", "md0")
    layout.add_mapping("dm-2", "vg-mail", LVM, "md0p1")
    layout.mount(VOLUME, "dm-2")
    if second == "dm-1":
        assert "/dev/mapper/mirror" in inspect()
    else:
        assert "/dev/sda is written without" in refuse()


@pytest.mark.parametrize("kind", ["INTEGRITY", "VERITY", "SUBDEV"])
def test_not_every_device_of_cryptsetup_encrypts(layout, kind):
    """The prefix CRYPT- alone is no evidence."""
    layout.add_mapping("dm-1", "checked", f"CRYPT-{kind}-checked", "sda1")
    layout.mount(VOLUME, "dm-1")
    assert "without dm-crypt" in refuse()


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ("mail: 0 4096 crypt cipher_null-ecb - 0 8:16 32768", "has a null cipher"),
        ("mail: 0 4096 crypt capi:ecb(cipher_null)-null - 0 8:16 0", "has a null cipher"),
        (f"{AES_TABLE}\nmail: 4096 4096 linear 8:16 4096", "only a part of /dev/mapper/mail"),
    ],
)
def test_the_table_reveals_missing_encryption(layout, table, problem):
    """A service learns of a null cipher or an unfinished conversion from the saved survey."""
    layout.mount(VOLUME, "dm-0")
    layout.outputs["dmsetup table"] = table
    assert problem in refuse()
    layout.save_survey()
    assert problem in refuse()


def test_a_null_cipher_in_use_calls_for_the_survey(layout):
    """IPsec also uses that cipher, so the table decides, but only that of the same device."""
    layout.mount(VOLUME, "dm-0")
    layout.set_null_cipher_users(1)
    assert "systemctl start mailraft-volumes" in refuse()
    layout.outputs["dmsetup table"] = AES_TABLE
    layout.save_survey()
    assert "logon" not in (layout.root / SURVEY_FILE).read_text()
    assert "dm-crypt encrypts" in inspect()
    layout.write("sys/class/block/dm-0/dm/uuid", LUKS.replace("5c1d", "0000"))
    assert "a null cipher is in use" in refuse()


@pytest.mark.parametrize(
    ("mode", "journals", "problem"),
    [
        ("journal", ["dm-0-8", "sda1"], ""),
        ("journal", ["dm-1", "sda1-8"], ""),
        ("ordered", ["sda1"], ""),
        ("journal", ["dm-1", "sda1"], "for its external journal, /dev/sda is written without"),
        ("journal", ["sda1-8"], "is on an unknown device"),
    ],
)
def test_an_external_journal_with_file_contents_counts(layout, mode, journals, problem):
    """With data=journal, ext4 also writes the mail to the device of its journal."""
    layout.add_luks("dm-1", "journal")
    layout.mount(VOLUME, "dm-0")
    layout.write("proc/fs/ext4/dm-0/options", f"rw\ndata={mode}")
    for each in journals:
        layout.write(f"proc/fs/jbd2/{each}/info", "")
    if problem:
        assert problem in refuse()
    else:
        assert "dm-crypt encrypts /dev/mapper/mail" in inspect()


def test_btrfs_is_judged_by_all_its_devices(layout):
    """The mount table names one device, and gives an anonymous device number."""
    layout.mount(VOLUME, "/dev/mapper/mail", "btrfs", root="/@mail")
    assert "devices of the btrfs file system on /dev/mapper/mail are unknown" in refuse()
    layout.add_btrfs_device("dm-0")
    assert "dm-crypt encrypts" in inspect()
    layout.add_btrfs_device("sda1")
    assert "/dev/sda is written without" in refuse()


def test_zfs_is_encrypted_by_the_dataset_or_below_the_pool(layout):
    """A service, which cannot open /dev/zfs, uses the saved survey."""
    layout.mount(VOLUME, "tank/mail", "zfs")
    layout.mount("/srv/plain", "tank/plain", "zfs")
    assert "`zfs get encryption tank/mail` failed" in refuse()
    layout.outputs["zfs get"] = "tank/mail\taes-256-gcm\ntank/plain\toff"
    layout.outputs["zpool list"] = "tank"
    layout.outputs["zpool status"] = "\ttank  ONLINE\n\t  /dev/dm-0  ONLINE  0 0 0"
    assert "dm-crypt encrypts" in inspect("/srv/plain")
    layout.outputs["zpool status"] += "\n\tlogs\n\t  /dev/sda1  ONLINE  0 0 0"
    layout.save_survey()
    assert inspect() == "ZFS encrypts tank/mail with aes-256-gcm"
    assert "tank/plain has encryption=off" in refuse("/srv/plain")


def test_tmpfs_depends_on_swap(layout, tmp_path):
    """Swap may be a partition, a file or compressed memory, and the operator can vouch for it."""
    layout.mount(VOLUME, "tmpfs", "tmpfs")
    layout.mount("/srv/pinned", "tmpfs", "tmpfs", "rw,noswap")
    assert "there is no swap" in inspect()
    layout.set_swap("/dev/sda1")
    assert "swap on /dev/sda1" in refuse()
    assert "noswap" in inspect("/srv/pinned")
    assert "trusted_volumes names it" in inspect(trusted=["/dev/sda1"])
    layout.set_swap("/dev/dm-0")
    assert "dm-crypt encrypts" in inspect()
    layout.add_device("zram0")
    layout.set_swap("/dev/zram0")
    assert "in memory" in inspect()
    layout.write("sys/class/block/zram0/backing_dev", "/dev/sda1")
    assert "/dev/sda is written without" in refuse()
    layout.set_swap(tmp_path, "file")
    assert "/dev/sda is written without" in refuse()
    layout.mount(tmp_path, "dm-0")
    assert "dm-crypt encrypts" in inspect()


def test_an_overlay_and_a_loop_device_depend_on_their_storage(layout, tmp_path):
    """A container cannot see the upper directory of its root, which therefore is unknown."""
    layout.mount(VOLUME, "overlay", "overlay", f"rw,lowerdir=/usr,upperdir={tmp_path}")
    layout.add_device("loop0")
    layout.write("sys/class/block/loop0/loop/backing_file", str(tmp_path))
    layout.mount("/srv/image", "loop0")
    assert "/dev/sda is written without" in refuse()
    assert "/dev/sda is written without" in refuse("/srv/image")
    volume = layout.mount(tmp_path, "dm-0")
    assert inspect() == inspect("/srv/image") == "dm-crypt encrypts /dev/mapper/mail"
    layout.mount(tmp_path, "loop0", parent=volume)
    assert "is not visible" in refuse("/srv/image")
    layout.mount("/srv/container", "overlay", "overlay", "rw,upperdir=/var/lib/containers/7/diff")
    assert "which this process cannot see" in refuse("/srv/container")


def test_a_covered_mount_does_not_count(layout):
    """The longest mount point is not the visible one if a later mount covers its parent."""
    layout.mount(VOLUME, "dm-0")
    layout.mount("/srv", "files:/export", "nfs4")
    assert "the disks of this nfs4 file system are unknown" in refuse()
    assert inspect(trusted=["/srv"]) == "trusted_volumes names /srv"


def test_mounts_and_links_below_the_directory_count(layout, tmp_path):
    """A part of the data may have been moved to another disk."""
    data = tmp_path / "data"
    (data / "search").mkdir(parents=True)
    (data / "audit.jsonl").symlink_to("/dev/null")
    (data / "loop").symlink_to(data)
    (tmp_path / "link").symlink_to(data)
    volume = layout.mount(data, "dm-0")
    assert "dm-crypt encrypts" in inspect(tmp_path / "link")
    (data / "search/s1").symlink_to("/srv/absent")
    assert "search/s1 in the data directory" in refuse(data)
    (data / "search/s1").unlink()
    layout.write("etc/fstab", f"/dev/sdb {data}/db ext4 defaults")
    assert f"the volume {data}/db" in refuse(data, reason="VOLUME_NOT_MOUNTED")
    layout.mount(data / "db", "sda1", root="/fast", parent=volume)
    assert f"{data}/db in the data directory" in refuse(data)


def test_a_missing_volume_is_noticed_on_an_encrypted_root(layout):
    """A node would otherwise start empty, and copy all mail to the wrong disk."""
    base = layout.mount("/srv", "dm-0")
    layout.write("etc/fstab", "# /dev/sdc /srv/old ext4\n/srv/old /srv/old none bind,noexec")
    assert "dm-crypt encrypts" in inspect("/srv/old")
    layout.write("etc/fstab", "/dev/mapper/data /srv/mail\\040store ext4 noauto 0 2")
    assert "/etc/fstab" in refuse(reason="VOLUME_NOT_MOUNTED")
    sandbox = layout.mount(VOLUME, "dm-0", root="/mail\\040store", parent=base)
    refuse(reason="VOLUME_NOT_MOUNTED")
    layout.mount(VOLUME, "dm-0", root="/elsewhere", parent=sandbox)
    assert "dm-crypt encrypts" in inspect()


@pytest.mark.parametrize("trusted", [[VOLUME], [DATA], ["/", VOLUME]])
def test_vouching_does_not_hide_a_missing_volume(layout, trusted):
    """The sandbox of a unit makes the data directory a mount point even without a volume."""
    layout.mount(DATA, "sda1", root=DATA.replace(" ", "\\040"))
    assert "is not mounted" in refuse(trusted=trusted, reason="VOLUME_NOT_MOUNTED")


def test_vouching_covers_the_whole_volume_and_no_other(layout):
    """Bind mounts of the volume are covered, and a missing volume concerns only its own paths."""
    layout.add_device("nvme1n1")
    volume = layout.mount(VOLUME, "nvme1n1")
    layout.mount(DATA, "nvme1n1", root="/node-1", parent=volume)
    layout.mount("/srv/tmp", "nvme1n1", root="/tmp/systemd-private-1/tmp")
    assert f"the volume {VOLUME}, add" in refuse()
    trusted = [VOLUME, "/srv/backup"]
    assert inspect(trusted=trusted) == inspect("/srv/tmp", trusted)
    assert f"the volume {VOLUME}, add" in refuse(trusted=["/"])


def test_a_host_without_proc_is_not_encrypted(layout):
    """What cannot be read is refused with its cause."""
    (layout.root / "proc/self/mountinfo").unlink()
    assert "cannot tell whether the data directory" in refuse()
