package engine

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"

	"github.com/kvd-io/kvd/storage/vlog"
)

// A census counts the references to the value log that were stored when the engine was opened. Only
// garbage collection needs them, so Open merely captures the state, and the first Collect scans it.
//
// Data is synced before a pointer to it is stored, so a dangling pointer is always corruption and
// never a torn write. After corruption the counts remain unknown, and no segment is ever deleted.
type census struct {
	sizes  map[uint64]int64 // of the segments, by number
	refs   vlog.Refs        // held by the Raft logs
	state  opaque           // *pebble.Iterator; nil once the census has ended. A snapshot would not survive an excision.
	damage error            // the corruption that ended the census, if any
}

// count adds the reference of the stored pointer p, which may be zero, to refs.
func (c *census) count(refs *vlog.Refs, p vlog.Pointer) error {
	if int64(p.Offset)+int64(p.Length) > c.sizes[p.Segment] {
		return corrupt("value log", fmt.Errorf("segment %d is missing or truncated", p.Segment))
	}
	refs.Add(p)
	return nil
}

func (c *census) close() error {
	if asIter(c.state) == nil {
		return nil
	}
	state := asIter(c.state)
	c.state = nil
	return storeError("scan", state.Close())
}

// beginCensus scans the Raft logs, which are small, and captures the state.
func (e *Engine) beginCensus() (err error) {
	c := &e.gc.census
	c.sizes = map[uint64]int64{}
	for _, s := range e.values.Segments() {
		c.sizes[s.Number] = s.Size
	}
	var dangling error
	err = e.iterateAll(e.log, func(key, b []byte) error {
		if p, ok := decodeEntryPayload(key, b); ok {
			g := e.logGroup(binary.BigEndian.Uint64(key))
			g.mu.payloads = append(g.mu.payloads, p)
			dangling = cmp.Or(dangling, c.count(&c.refs, p.ptr))
		}
		return nil
	})
	if err = cmp.Or(err, dangling); err != nil {
		return e.failCensus(err)
	}
	c.state, err = asDB(e.state).NewIter(nil)
	return storeError("scan", err)
}

// finishCensus restores the value log's reference counts unless the census has ended. It can be
// called again after an error.
func (e *Engine) finishCensus(ctx context.Context) error {
	c := &e.gc.census
	if asIter(c.state) == nil {
		return nil
	}
	refs := maps.Clone(c.refs)
	err := eachPair(asIter(c.state), func(raw, b []byte) (bool, error) {
		return true, cmp.Or(c.count(&refs, valuePointer(raw, b)), ctx.Err())
	})
	if err != nil {
		return e.failCensus(err)
	}
	if err := e.values.Restore(refs); err != nil {
		return e.failCensus(corrupt("value log", err))
	}
	return c.close()
}

// failCensus ends the census and reports err if it is corruption. It returns any other error.
func (e *Engine) failCensus(err error) error {
	if !errors.Is(err, ErrCorrupt) {
		return err
	}
	c := &e.gc.census
	c.damage = e.report(fmt.Errorf("%s: %w", e.cfg.Dir, err))
	_ = c.close() // repeats the scan's error
	return nil
}
