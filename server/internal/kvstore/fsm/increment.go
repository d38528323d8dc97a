package fsm

import (
	"strconv"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// increment adds to the decimal integer that op's key holds, and puts the sum. The user metadata in
// op applies by default, but its expiry and other attributes apply only if it creates the key.
func (s *Shard) increment(b *engine.Batch, index uint64, now int64, op *kvdv1.PutOp) (WriteResult, error) {
	_, _, live, err := currentValue(b, op, now)
	if err != nil {
		return WriteResult{}, err
	}
	put := proto.CloneOf(op)
	var current int64
	if live {
		old, _, err := b.Get(op.GetNamespaceId(), op.GetKey())
		if err != nil {
			return WriteResult{}, err
		}
		current, err = strconv.ParseInt(string(old.Data), 10, 64)
		if err != nil || old.Flags&layout.FlagManifest != 0 {
			return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_INTEGER}, nil
		}
		// Both sets of attributes were validated before they were proposed.
		stored, _ := layout.DecodeAttributes(old.Attributes)
		given, _ := layout.DecodeAttributes(op.GetAttributes())
		attributes := stored.AfterEdit()
		switch op.GetIncrementMetadata() {
		case kvdv1.IncrementMetadata_INCREMENT_METADATA_REPLACE:
			attributes.Metadata = given.Metadata
		case kvdv1.IncrementMetadata_INCREMENT_METADATA_KEEP:
			attributes.Metadata = stored.Metadata
		}
		put.Attributes = attributes.Encode()
		put.ExpiresUnixMs = old.Expiry
	}
	delta := op.GetIncrement().GetDelta()
	sum := current + delta
	if (sum < current) != (delta < 0) {
		return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_OVERFLOW}, nil
	}
	put.Value = strconv.AppendInt(nil, sum, 10)
	result, err := s.put(b, index, now, put)
	if result.Outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		result.Sum = sum
	}
	return result, err
}
