// Package backup implements the file format of "kvctl backup", and restores such a file into a cluster.
//
// A file is a preamble followed by records, with no padding or trailing data. Integers are
// little-endian.
//
//	preamble  "\x89KVDBAK\n", version u16, 0 u16
//	record    kind u8, flags u8, 0 u16, stored u32, raw u32, number u32, sum u64, payload
//
// stored and raw are the payload's length in the file and after decompression; flag 1 selects zstd.
// number is a sequence number, starting at 0, that exposes missing, duplicated and reordered
// records. sum is the xxh3 checksum of the rest of the record. The payload is a message from
// backup.proto, determined by kind:
//
//	1 cluster     BackupCluster  first record: source cluster, namespaces and tokens
//	2 begin       BackupShard    a shard's ID, index, term and expected totals
//	3 items       BackupItems    keys and values, sorted by namespace and key
//	4 end         BackupShard    a copy of the begin record
//	5 namespaces  BackupCluster  updated namespace list, before any item that needs it
//	6 finish      BackupEnd      last record: totals and the xxh3 of all preceding bytes
//	7 large       BackupItem     one key with its manifest, in order with the other items
//	8 data        BackupItem     the next part of that value, until its length is reached
//	9 digest      BackupItem     follows the data; its value is their 128-bit xxh3 hash
//	10 omitted    BackupItem     ends the data instead if the cluster's value was damaged
//
// Shards appear once each, in any order. A payload is at most 64 MiB, and a reader holds at most
// two in memory.
//
// The version is compat.Backup. New message fields and record kinds need a higher one.
package backup

import (
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

var magic = [8]byte{0x89, 'K', 'V', 'D', 'B', 'A', 'K', '\n'}

const (
	// PreambleLen is the length in bytes of the preamble that identifies a backup file.
	PreambleLen    = len(magic) + 4
	headerLen      = 24 // length of a record header
	checksumOffset = 16

	// maxRecord limits the compressed and uncompressed size of a payload. It leaves room for the
	// largest items record, which holds one value of the maximum size.
	maxRecord = 64 << 20

	flagCompressed = 1
)

type kind byte

const (
	kindCluster kind = iota + 1
	kindBegin
	kindItems
	kindEnd
	kindNamespaces
	kindFinish
	kindLarge
	kindData
	kindDigest
	kindOmitted
)

// Errors returned for unreadable files.
var (
	// ErrNotBackup means that the file does not start with the magic number.
	ErrNotBackup = errors.New("not a kvd backup")
	// ErrTruncated means that the file ends before its final record.
	ErrTruncated = errors.New("backup is truncated")
	// ErrCorrupt means that a checksum or structural check failed.
	ErrCorrupt = errors.New("backup is corrupt")
)

func corruptf(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrCorrupt, fmt.Sprintf(format, args...))
}

// ItemBytes returns the size of an item's key and value, as counted in shard totals.
func ItemBytes(it *kvdv1.BackupItem) uint64 { return uint64(len(it.GetKey()) + len(it.GetValue())) }
