package arena

import "github.com/kvd-io/kvd/storage/layout"

// OpenLocal returns the index of the namespace's objects that belong to no shard, creating it if
// needed. Its items must have layout.FlagLocal, and a key must always have the same value. Readers
// then need no control record, so its record is not published.
func (n *Namespace) OpenLocal() *Shard {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.shards[layout.LocalShard] == nil {
		n.mu.shards[layout.LocalShard] = &Shard{n: n, id: layout.LocalShard, rec: &Record{words: make([]byte, layout.RecordSize)}}
	}
	return n.mu.shards[layout.LocalShard]
}

// Read copies a resident value to dst. It returns false unless the key has a value of that length.
func (s *Shard) Read(key, dst []byte) bool {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	if s.table == nil || s.hidden {
		return false
	}
	_, b, ok := s.table.find(s.n, h, key)
	if !ok || b.header().ValueLen != len(dst) {
		return false
	}
	copy(dst, b.bytes()[layout.HeaderSize+len(key):])
	return true
}
