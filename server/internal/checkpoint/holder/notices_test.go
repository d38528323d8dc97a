package holder

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestUploadNotices(t *testing.T) {
	const shard = 1
	notice := func(index uint64) *kvdv1.UploadNotice {
		return &kvdv1.UploadNotice{Shard: shard, Index: index, Uploaded: true}
	}
	revocation := func(index uint64) *kvdv1.UploadNotice { return &kvdv1.UploadNotice{Shard: shard, Index: index} }
	type received = []*kvdv1.UploadNotice
	for name, test := range map[string]struct {
		received received
		uploaded bool
	}{
		"no notice":             {},
		"notice":                {received: received{revocation(1), notice(2)}, uploaded: true},
		"another shard":         {received: received{{Shard: shard + 1, Index: 1, Uploaded: true}}},
		"revoked":               {received: received{notice(2), revocation(2)}},
		"notice arrives late":   {received: received{revocation(2), notice(2)}},
		"all messages are late": {received: received{revocation(3), revocation(1), notice(2)}},
	} {
		var n uploadNotices
		for _, notice := range test.received {
			n.record(notice)
		}
		require.Equal(t, test.uploaded, n.isUploaded(shard), name)
	}
}
