package arena

import "github.com/kvd-io/kvd/storage/layout"

// OpenLocal returns the index of the chunks that this node caches for the namespace, creating it if
// needed. Its items must have layout.FlagLocal. A key's value must never change, which lets clients
// read it without checking a control record.
func (n *Namespace) OpenLocal() *Shard {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.shards[layout.LocalShard] == nil {
		n.mu.shards[layout.LocalShard] = &Shard{n: n, id: layout.LocalShard, rec: &Record{words: make([]byte, layout.RecordSize)}}
	}
	return n.mu.shards[layout.LocalShard]
}

// Read copies the key's value to dst. It returns false unless the value is in memory and has
// exactly len(dst) bytes.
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
