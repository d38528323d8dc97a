package arena

// Stats describes the memory use of a shard, a namespace or the whole arena.
type Stats struct {
	RegisteredBytes uint64 // total size of regions; 0 for a shard
	UsedBytes       uint64 // allocated pages, less empty slabs; for a shard, its blocks and table
	ObjectBytes     uint64 // size of the blocks that hold objects
	IndexBytes      uint64 // size of the current tables
	Objects         uint64
	Evictions       uint64
	NonResident     uint64 // puts that did not fit in memory
	TableGrowths    uint64
}

// counters holds the fields of Stats that are updated incrementally.
type counters struct {
	ObjectBytes  uint64
	Objects      uint64
	Evictions    uint64
	NonResident  uint64
	TableGrowths uint64
}

func (c *counters) stats() Stats {
	return Stats{
		ObjectBytes:  c.ObjectBytes,
		Objects:      c.Objects,
		Evictions:    c.Evictions,
		NonResident:  c.NonResident,
		TableGrowths: c.TableGrowths,
	}
}

// Stats returns the shard's statistics.
func (s *Shard) Stats() Stats {
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	st := s.stats.stats()
	st.IndexBytes = s.indexBytesLocked()
	st.UsedBytes = st.ObjectBytes + st.IndexBytes
	return st
}

func (s *Shard) indexBytesLocked() uint64 {
	if s.table == nil {
		return 0
	}
	return s.table.Size()
}

// Stats returns the namespace's statistics.
func (n *Namespace) Stats() Stats {
	n.mu.Lock()
	defer n.mu.Unlock()
	st := n.mu.stats.stats()
	st.RegisteredBytes = n.registered.Load() + n.staged.Load()
	st.UsedBytes = uint64(n.mu.heldPages-n.mu.emptyPages) << pageShift
	for _, s := range n.mu.shards {
		st.IndexBytes += s.indexBytesLocked()
	}
	return st
}

// Stats returns the totals over all namespaces.
func (a *Arena) Stats() Stats {
	var sum Stats
	for _, n := range a.namespaces() {
		st := n.Stats()
		sum.RegisteredBytes += st.RegisteredBytes
		sum.UsedBytes += st.UsedBytes
		sum.ObjectBytes += st.ObjectBytes
		sum.IndexBytes += st.IndexBytes
		sum.Objects += st.Objects
		sum.Evictions += st.Evictions
		sum.NonResident += st.NonResident
		sum.TableGrowths += st.TableGrowths
	}
	return sum
}
