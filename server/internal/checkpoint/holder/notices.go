package holder

import (
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// uploadNotices remembers the shards whose leaders have said that all pieces are uploaded. The
// protocol is described in pieces/notices.go. The zero value has no notice, and is safe for
// concurrent use.
type uploadNotices struct {
	mu     sync.Mutex
	shards map[uint32]shardNotice
}

type shardNotice struct {
	uploaded  bool
	revokedAt uint64 // the highest log index of a revocation
}

func (n *uploadNotices) record(notice *kvdv1.UploadNotice) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.shards == nil {
		n.shards = map[uint32]shardNotice{}
	}
	shard := n.shards[notice.GetShard()]
	switch {
	case !notice.GetUploaded():
		shard.uploaded = false
		shard.revokedAt = max(shard.revokedAt, notice.GetIndex())
	case notice.GetIndex() > shard.revokedAt:
		shard.uploaded = true
	}
	n.shards[notice.GetShard()] = shard
}

func (n *uploadNotices) isUploaded(shard uint32) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.shards[shard].uploaded
}

// IsUploaded reports whether the leader of a shard has told this node that the origins have all of
// the shard's pieces. No acknowledged write then depends on this node's copies in that shard.
func (s *Service) IsUploaded(shard uint32) bool { return s.notices.isUploaded(shard) }
