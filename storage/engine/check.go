package engine

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
)

// Check verifies all checksums, the counts in Meta, log continuity and the log cache. It is for
// tests and must not run concurrently with writes.
func (e *Engine) Check() error {
	if err := e.usable(); err != nil {
		return err
	}
	return errors.Join(e.drain(), e.checkState(), e.checkLog())
}

func (e *Engine) checkState() error {
	type counts struct {
		meta        *Meta
		keys, bytes uint64
	}
	groups := make(map[uint64]*counts)
	var buf []byte
	err := e.iterateAll(e.state, func(raw, value []byte) error {
		value, err := e.inline(&buf, raw, value)
		if err != nil {
			return err
		}
		group := binary.BigEndian.Uint64(raw)
		c := groups[group]
		if c == nil {
			c = &counts{}
			groups[group] = c
		}
		switch raw[groupLen] {
		case stateMeta:
			m, err := decodeMeta(raw, value)
			c.meta = &m
			return err
		case stateKV:
			c.keys++
			c.bytes += uint64(len(raw) - kvPrefixLen + len(value) - valueHeaderLen(value))
		}
		return nil
	})
	if err != nil {
		return err
	}
	for group, c := range groups {
		what := fmt.Sprintf("state of group %d", group)
		if c.meta == nil {
			return corrupt(what, errors.New("the group has data but no metadata record"))
		}
		if c.meta.Keys != c.keys || c.meta.Bytes != c.bytes {
			return corrupt(what, fmt.Errorf("found %d keys (%d bytes), but the metadata records %d keys (%d bytes)",
				c.keys, c.bytes, c.meta.Keys, c.meta.Bytes))
		}
	}
	return nil
}

func (e *Engine) checkLog() error {
	next := make(map[uint64]uint64) // next expected index per group
	err := e.iterateAll(e.log, func(raw, value []byte) error {
		group := binary.BigEndian.Uint64(raw)
		what := fmt.Sprintf("log of group %d, key %x", group, raw)
		if raw[groupLen] != logEntry {
			if _, err := verifyChecksum(raw, value); err != nil {
				return corrupt(what, err)
			}
			return nil
		}
		entry, err := e.loadEntry(raw, value)
		if err != nil {
			return err
		}
		if want, ok := next[group]; ok && entry.GetIndex() != want {
			return corrupt(what, fmt.Errorf("found entry %d where entry %d was expected", entry.GetIndex(), want))
		}
		next[group] = entry.GetIndex() + 1
		return nil
	})
	if err != nil {
		return err
	}
	for _, g := range e.logGroups() {
		if err := e.checkLogGroup(g); err != nil {
			return err
		}
	}
	return nil
}

// checkLogGroup compares a group's cached log with the disk.
func (e *Engine) checkLogGroup(g *logGroup) error {
	st, err := e.readLogState(g.id)
	if err != nil {
		return err
	}
	g.mu.RLock()
	defer g.mu.RUnlock()
	if !g.mu.loaded {
		return nil
	}
	what := fmt.Sprintf("log of group %d", g.id)
	if m := g.mu.LogState; m.Truncated != st.Truncated || m.TruncatedTerm != st.TruncatedTerm || m.Last != st.Last {
		return corrupt(what, fmt.Errorf("state mismatch: memory has %+v, disk has %+v", m, st))
	}
	bytes := int64(0)
	for _, c := range g.mu.tail.entries {
		bytes += entrySize(c)
		disk, err := e.readEntries(g.id, c.GetIndex(), c.GetIndex()+1, 0)
		if err != nil {
			return err
		}
		if len(disk) != 1 || disk[0].GetTerm() != c.GetTerm() || string(disk[0].GetData()) != string(c.GetData()) {
			return corrupt(what, fmt.Errorf("cached entry %d differs from the disk", c.GetIndex()))
		}
	}
	if n := len(g.mu.tail.entries); n > 0 && g.mu.tail.entries[n-1].GetIndex() != st.Last {
		return corrupt(what, fmt.Errorf("the log cache ends at index %d, but the log ends at index %d",
			g.mu.tail.entries[n-1].GetIndex(), st.Last))
	}
	if bytes != g.mu.tail.bytes {
		return corrupt(what, fmt.Errorf("the log cache reports %d bytes but holds %d", g.mu.tail.bytes, bytes))
	}
	return nil
}

func (e *Engine) iterateAll(db opaque, f func(raw, value []byte) error) error {
	it, err := asDB(db).NewIter(nil)
	if err != nil {
		return storeError("scan", err)
	}
	err = eachPair(it, func(raw, value []byte) (bool, error) {
		if len(raw) < groupLen+1 {
			return false, corrupt(describeKey(raw), errors.New("key too short"))
		}
		return true, f(raw, value)
	})
	return cmp.Or(err, storeError("scan", it.Close()))
}
