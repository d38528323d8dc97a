package migrate

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/engine"
)

// steps has one step for each version of compat.DataDir after the first, in order. Users have
// directories in all of these formats, so steps are only ever appended.
var steps = []step{
	{format: 13, spec: keepIndexOne, shard: relistEvictables},
	{format: 14, command: keepMetadataAndOmitDrops},
	{format: 15, command: dropMetadata},
}

// markedEntryFormat is the first Command.Format that has the fields which the steps add to entries.
const markedEntryFormat = 1

// keepIndexOne records that the logs of a successor have begun at index 1. From format 13 on, they
// begin at meta.InitialIndex, and fencing tokens count from there. Without this record, the next token
// of an older successor would be lower than the tokens that it has already issued.
func keepIndexOne(spec *kvdv1.ClusterSpec) {
	if spec.GetGeneration() > 0 {
		spec.Format = kvdv1.SpecFormatIndexOne
	}
}

// Format 12 lists an evictable value under its namespace ID and its version alone, and has its key in
// the record.
const (
	oldEvictableKind    = 'E'
	oldEvictableKeySize = 4 + 8

	// recordsPerBatch bounds the records that are in memory at a time.
	recordsPerBatch = 1024
)

// relistEvictables lists each evictable value as format 13 does, which also indexes it by its owners.
// It goes on after a damaged value, so that a recovery can load the shard, and returns that damage last.
func relistEvictables(g *engine.Group) error {
	var damage error
	var start []byte
	for {
		page, scanErr := scanOldEvictables(g, start)
		for _, old := range page {
			switch err := relist(g, old); {
			case isDamage(err):
				damage = cmp.Or(damage, err)
			case err != nil:
				return err
			}
		}
		if scanErr != nil || len(page) < recordsPerBatch {
			return cmp.Or(scanErr, damage)
		}
		start = page[len(page)-1].key
	}
}

type pair struct{ key, value []byte }

// scanOldEvictables returns up to recordsPerBatch records of format 12, beginning at a key. After an
// error, it returns the records before it.
func scanOldEvictables(g *engine.Group, start []byte) (page []pair, err error) {
	err = g.ScanAux(oldEvictableKind, nil, start, func(key, value []byte) (bool, error) {
		if len(key) == oldEvictableKeySize {
			page = append(page, pair{bytes.Clone(key), bytes.Clone(value)})
		}
		return len(page) < recordsPerBatch, nil
	})
	return page, err
}

// relist atomically replaces one record of format 12. It only deletes the record if the value is damaged.
func relist(g *engine.Group, old pair) error {
	b := g.NewBatch()
	defer b.Discard()
	if err := b.DeleteAux(oldEvictableKind, old.key); err != nil {
		return err
	}
	err := listAgain(b, old)
	if err != nil && !isDamage(err) {
		return err
	}
	return cmp.Or(b.Commit(), err)
}

func listAgain(b *engine.Batch, old pair) error {
	record := &kvdv1.EvictableRecord{}
	if err := proto.Unmarshal(old.value, record); err != nil {
		return fmt.Errorf("%w: decode the record of an evictable value: %w", engine.ErrCorrupt, err)
	}
	namespace := binary.BigEndian.Uint32(old.key)
	v, found, err := b.Get(namespace, record.GetKey())
	if err != nil {
		return err
	}
	if !found || v.Version != record.GetVersion() {
		return fmt.Errorf("%w: the evictable value %q is listed but not stored", engine.ErrCorrupt, record.GetKey())
	}
	_, err = fsm.ListEvictable(b, record.GetWrittenUnixMs(), namespace, record.GetKey(), v)
	return err
}

// keepMetadataAndOmitDrops preserves two behaviors that format 14 has changed. An increment kept the
// user metadata of its key, and the meta group had no record of dropped namespaces.
func keepMetadataAndOmitDrops(cmd *kvdv1.Command) bool {
	op := cmd.GetNamespace()
	isDrop := op.GetDrop() != 0 || op.GetOwnership().GetAction() == kvdv1.OwnershipOp_ACTION_DROP
	if isDrop && !op.GetUnrecorded() {
		op.Unrecorded = true
		cmd.Format = markedEntryFormat
		return true
	}
	return markIncrement(cmd, kvdv1.IncrementMetadata_INCREMENT_METADATA_KEEP)
}

// dropMetadata preserves that an increment of format 14 dropped the user metadata of its key, and
// ignored its own.
func dropMetadata(cmd *kvdv1.Command) bool {
	return markIncrement(cmd, kvdv1.IncrementMetadata_INCREMENT_METADATA_DROP)
}

// markIncrement gives an increment a rule for metadata, unless an earlier step has given it one.
func markIncrement(cmd *kvdv1.Command, rule kvdv1.IncrementMetadata) bool {
	put := cmd.GetPut()
	if put.GetIncrement() == nil || put.GetIncrementMetadata() != kvdv1.IncrementMetadata_INCREMENT_METADATA_REPLACE {
		return false
	}
	put.IncrementMetadata = rule
	cmd.Format = markedEntryFormat
	return true
}
