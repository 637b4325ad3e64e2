"""The RocksDB options for the database and for each column family.

More tables in level 0 would save merges, but every scan reads each of them. Smaller tables would
cost CPU time, because each table of the last level trains a compression dictionary. `make bench
NAME=stored-mail` checks that the work per message grows only with the logarithm of the stored mail.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rocksdict import (  # noqa: TID251
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    DBRecoveryMode,
    Options,
    WriteBufferManager,
)

from mailraft.node.engine import keys

KIB: Final = 1 << 10
MIB: Final = 1 << 20
_WINDOW_BITS: Final = -14  # This is RocksDB's default; zstd ignores it.
_STATE_DICTIONARY_BYTES: Final = 64 * KIB
# Every rewrite of a table in the last level trains its dictionary again. zstd recommends a sample
# of 100 times the dictionary, which triples that work and makes the table only 0.7 % smaller.
_STATE_SAMPLE_BYTES: Final = 32 * _STATE_DICTIONARY_BYTES
_BLOB_FILE_MAX_BYTES: Final = 64 * MIB
# RocksDB's default of 10 rewrites the last level more often, and its compression costs the most.
# A ratio of 3 would halve those rewrites again, but the seven levels could keep it only up to
# 15 GiB, and earlier releases cannot open a store with more levels.
_LEVEL_SIZE_RATIO: Final = 5
_ZSTD_FAST, _ZSTD_DEFAULT = 1, 3  # Compression levels of zstd.
BLOB_CACHE_BYTES: Final = 32 * MIB  # The file in _BLOB_CACHE_OPTIONS sets this capacity.
_BLOB_CACHE_OPTIONS: Final = Path(__file__).with_name("blob_cache")


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """The store settings that an operator can tune.

    Memory use is about the block cache plus the memtables and the blob cache of 32 MiB, regardless
    of the amount of data.
    """

    # Each cached message takes about 400 bytes, plus the fields derived from its header.
    block_cache_bytes: int = 256 * MIB
    memtable_bytes: int = 64 * MIB
    # Each open table or blob file costs a file descriptor and the memory for its footer.
    max_open_files: int = 512
    background_jobs: int = 2
    # The limit on the write-ahead log, which bounds the replay time at startup.
    wal_bytes_max: int = 256 * MIB
    # These column families have a damaged table, so they are not compacted. The node sets this.
    suspended_families: frozenset[str] = frozenset()


def database_options(options: StoreOptions) -> Options:
    db = Options(raw_mode=True)
    db.create_if_missing(True)
    db.create_missing_column_families(True)
    # This is the default, but it is set explicitly because the other modes either drop synced data
    # or leave holes. The watermark detects what this mode drops after a corrupt record.
    db.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
    db.set_paranoid_checks(True)
    db.set_max_total_wal_size(options.wal_bytes_max)
    # recycle_log_file_num stays 0, because overwritten logs look like lost writes. The scrub
    # would also report old records as corruption.
    db.set_max_open_files(options.max_open_files)
    db.set_max_background_jobs(options.background_jobs)
    # Stalling is disabled because the event loop must not wait for a memtable flush. RocksDB's own
    # slowdown triggers remain active.
    db.set_write_buffer_manager(WriteBufferManager(options.memtable_bytes, False))
    # Spread the write-back of tables, because one burst would delay the next log sync.
    db.set_bytes_per_sync(MIB)
    db.set_avoid_unnecessary_blocking_io(True)
    db.set_skip_stats_update_on_db_open(True)
    # Only one thread writes, so the memtables need no support for concurrent writers.
    db.set_allow_concurrent_memtable_write(False)
    # Limit the size of RocksDB's diagnostic log.
    db.set_keep_log_file_num(4)
    db.set_max_log_file_size(16 * MIB)
    db.set_max_manifest_file_size(64 * MIB)
    return db


def family_options(cache: Cache, options: StoreOptions) -> dict[str, Options]:
    """Return the RocksDB options of every column family, keyed by its name."""
    return {
        keys.META: _base_options(cache, MIB),
        keys.LOG: _log_options(cache, options),
        keys.BODY: _body_options(cache, options),
        keys.STATE: _state_options(cache, options),
    }


def choose_blob_file_bytes(disk_bytes: int) -> int:
    """Return a size of blob files at which the reserve of a full disk suffices to rewrite one."""
    return max(MIB, min(_BLOB_FILE_MAX_BYTES, disk_bytes // 100))


def _base_options(
    cache: Cache,
    write_buffer_bytes: int,
    *,
    bloom_bits: int = 10,
    block_bytes: int = 16 * KIB,
    defaults: Options | None = None,
) -> Options:
    family = defaults or Options(raw_mode=True)
    family.set_write_buffer_size(write_buffer_bytes)
    family.set_max_write_buffer_number(3)
    family.set_level_compaction_dynamic_level_bytes(True)
    family.set_compression_type(DBCompressionType.lz4())
    family.set_bottommost_compression_type(DBCompressionType.zstd())
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    # A cache miss holds the GIL during a disk read. Index and filter blocks therefore have priority
    # over data blocks, and their top level and all of level 0 are pinned.
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    table.set_pin_top_level_index_and_filter(True)
    # The index and filters are partitioned. The unpartitioned filter of a large table exceeds one
    # shard of the cache, so it would never be cached and every get would read all of it.
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_block_size(block_bytes)
    table.set_format_version(5)
    if bloom_bits:
        table.set_bloom_filter(bloom_bits, False)
        table.set_partition_filters(True)
    family.set_block_based_table_factory(table)
    return family


def _enable_zstd(family: Options) -> Options:
    """Enable zstd for all levels, because a fifth of the data can be above the last one."""
    family.set_compression_type(DBCompressionType.zstd())
    family.set_compression_options(_WINDOW_BITS, _ZSTD_FAST, 0, 0)
    return family


def _set_level_sizes(family: Options, base_level_bytes: int) -> None:
    """Limit the level into which level 0 is merged to a few times the size of level 0.

    New keys are spread over all shards and accounts, so each such merge rewrites that whole level.
    With RocksDB's default of 256 MiB, it would hold all rows of the first 600,000 messages.
    """
    family.set_max_bytes_for_level_base(base_level_bytes)
    family.set_max_bytes_for_level_multiplier(_LEVEL_SIZE_RATIO)


def _log_options(cache: Cache, options: StoreOptions) -> Options:
    """Return the options of the log column family, which needs no Bloom filter.

    Entries are written once and read by index, either within seconds or for a slow follower.
    """
    return _enable_zstd(_base_options(cache, options.memtable_bytes // 4, bloom_bits=0))


def _body_options(cache: Cache, options: StoreOptions) -> Options:
    """Return the options of the body column family, which stores its values in blob files.

    Compaction then moves only references to the bodies, not their bytes.
    """
    # Reader threads pass bodies to iterators and to the event loop through the blob cache.
    _, loaded = Options.load_latest(str(_BLOB_CACHE_OPTIONS))
    family = _base_options(cache, options.memtable_bytes // 2, defaults=loaded["default"])
    # The tables are tiny, because a flush writes almost all of a memtable to a blob file.
    _set_level_sizes(family, options.memtable_bytes // 16)
    family.set_enable_blob_files(True)
    family.set_min_blob_size(512)
    family.set_blob_file_size(_BLOB_FILE_MAX_BYTES)
    # Bodies are already compressed when they enter the cluster.
    family.set_blob_compression_type(DBCompressionType.none())
    # With garbage collection enabled, every compaction would copy the oldest bodies even if none
    # were deleted. RocksBackend.collect_garbage() enables it for its own compaction.
    family.set_enable_blob_gc(False)
    return family


def _state_options(cache: Cache, options: StoreOptions) -> Options:
    """Return the options of the state column family, which is tuned for random reads.

    Blocks are small, and each table in the last level has a zstd dictionary trained on its own
    rows. A message then takes 390 bytes, compared with 560 for LZ4 and 440 for zstd with blocks
    four times as large.
    """
    family = _enable_zstd(_base_options(cache, options.memtable_bytes // 4, block_bytes=4 * KIB))
    # Level 0 is merged at four tables, which hold this much before their compression.
    _set_level_sizes(family, options.memtable_bytes)
    family.set_bottommost_compression_options(
        _WINDOW_BITS, _ZSTD_DEFAULT, 0, _STATE_DICTIONARY_BYTES, True
    )
    # Most rows that a delivery looks up, such as its request_id and Message-ID, do not exist.
    family.set_memtable_prefix_bloom_ratio(0.02)
    family.set_memtable_whole_key_filtering(True)
    family.set_bottommost_zstd_max_train_bytes(_STATE_SAMPLE_BYTES, True)
    return family
