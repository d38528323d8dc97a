package worker

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strconv"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
)

// writeIDField is the metadata field that holds the ID of the write that produced a composed value.
// The contents cannot identify that write, because a copy has the same contents as its source.
const writeIDField = "write"

// ComposedMetadata returns the metadata that a write of a composed value must store.
func ComposedMetadata(op *history.Op) map[string]string {
	return map[string]string{writeIDField: strconv.FormatUint(op.Value, 10)}
}

// RunComposed executes an operation for which [history.Op.Composed] is true, and fills in its
// result. It leaves the timestamps to the caller.
func RunComposed(ctx context.Context, c *core.Client, op *history.Op) {
	op.Shard = c.ShardOf([]byte(op.Key))
	var err error
	if op.Kind == history.Get {
		err = getComposed(ctx, c, op)
	} else {
		op.Version, err = writeComposed(ctx, c, op)
	}
	op.Outcome = Classify(op.Kind, err)
	if op.Kind.Stores() && (op.Outcome == history.Absent || op.Outcome == history.Conflict) {
		op.Outcome = history.Fail // the source was missing or had changed, so nothing was written
	}
	if errors.Is(err, kvd.ErrSourceRemains) {
		op.Outcome = history.Unknown
	}
	if err != nil {
		op.Version = 0
		op.Err = err.Error()
	}
}

func writeComposed(ctx context.Context, c *core.Client, op *history.Op) (version uint64, err error) {
	key := []byte(op.Key)
	opts := []core.WriteOption{core.Metadata(ComposedMetadata(op))}
	if op.Expect != 0 {
		opts = append(opts, core.IfSourceVersion(op.Expect))
	}
	var info kvd.Info
	switch op.Kind {
	case history.Put:
		return c.Put(ctx, key, Value(op.Value, op.Size), opts...)
	case history.Del:
		return c.Delete(ctx, key)
	case history.Append:
		info, err = c.Append(ctx, key, Value(op.Value, op.Size), opts...)
	case history.Copy:
		info, err = c.Copy(ctx, []byte(op.Source), key, opts...)
	case history.Rename:
		info, err = c.Rename(ctx, []byte(op.Source), key, opts...)
	default:
		err = fmt.Errorf("%w: worker: operation %q is not defined for composed values", kvd.ErrInvalid, op.Kind)
	}
	return info.Version, err
}

// getComposed reads through a Reader, which returns the metadata and the contents of one version.
func getComposed(ctx context.Context, c *core.Client, op *history.Op) error {
	key := []byte(op.Key)
	level, err := kvd.ParseConsistency(op.Consistency)
	if err != nil {
		return err
	}
	r, err := c.Open(ctx, key, core.WithConsistency(level))
	if err != nil {
		return err
	}
	defer func() { _ = r.Close() }()
	// Info would lack the metadata if a key that had no record has reached the origin since.
	info, err := r.Stat(ctx)
	if err != nil {
		return err
	}
	if info.AttributesUnknown {
		return kvd.ErrUnavailable
	}
	op.Version = info.Version
	data := make([]byte, info.Size)
	_, err = io.ReadFull(r, data)
	if errors.Is(err, kvd.ErrChanged) {
		// A replaced value may lose its chunks if faults kept the Reader from holding it. Only Get
		// can tell that case from the loss of a live value's chunk.
		_, getErr := c.Get(ctx, key)
		if errors.Is(getErr, kvd.ErrCorrupt) {
			err = getErr
		}
	}
	if errors.Is(err, kvd.ErrCorrupt) {
		op.Corruption = err.Error()
		return nil
	}
	if err != nil {
		return err
	}
	IdentifyComposed(op, info.Metadata, data)
	return nil
}

// IdentifyComposed records in op which composed value has the given metadata and contents.
func IdentifyComposed(op *history.Op, metadata map[string]string, data []byte) {
	var err error
	op.Pieces, op.Corruption = identifyPieces(data)
	if op.Got, err = strconv.ParseUint(metadata[writeIDField], 10, 64); err != nil {
		op.Corruption = fmt.Sprintf("metadata %v does not name a write", metadata)
	}
}

// identifyPieces splits a concatenation of results of [Value]. It returns their IDs and, if one is
// corrupt, a description of the damage.
func identifyPieces(b []byte) (ids []uint64, bad string) {
	for len(b) > 0 {
		size := uint64(len(b))
		if size >= MinSize {
			size = min(size, binary.LittleEndian.Uint64(b[8:]))
		}
		id, bad := Identify(b[:size])
		if bad != "" {
			return ids, fmt.Sprintf("piece %d: %s", len(ids), bad)
		}
		ids = append(ids, id)
		b = b[size:]
	}
	return ids, ""
}
