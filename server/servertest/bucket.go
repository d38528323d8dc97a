package servertest

import (
	"context"
	"crypto/rand"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// The URL of a BucketFixture's bucket, and the time after which it drops an unused namespace.
const (
	BucketURL = "s3://lab/"
	IdleTime  = 8 * time.Second
)

// A BucketFixture is a cluster that many jobs share. It requires tokens, keeps its state in a
// bucket in memory, and cleans up after IdleTime.
type BucketFixture struct {
	*CacheFixture
	Bucket  *s3test.Memory
	Refused atomic.Bool // whether uploads of files named "stuck" fail
	Down    atomic.Bool // whether all requests fail, except those of the state

	WholeSeconds atomic.Bool // whether the times of new objects lack fractions of a second, as in S3
}

// WithBucket runs f with a BucketFixture, in virtual time.
func WithBucket(t *testing.T, nodes int, f func(*testing.T, *BucketFixture)) {
	Virtual(t, func(t *testing.T) {
		Network().BufferBytes = 8 << 10 // There are many short connections.
		s := &BucketFixture{Bucket: &s3test.Memory{}}
		store := s.Bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
			time.Sleep(time.Millisecond)
			if s.Down.Load() && !strings.Contains(r.Key, "state") {
				return origin.Answered(origin.ErrUnavailable)
			}
			if r.Size > 0 && strings.HasSuffix(r.Key, "/stuck") && s.Refused.Load() {
				return origin.Answered(origin.ErrDenied)
			}
			if r.Object != nil && s.WholeSeconds.Load() {
				r.Object.ModTime = time.Now().Truncate(time.Second)
			}
			return serve()
		})
		s.CacheFixture = StartWritableWithConfig(t, nodes, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
			cfg.State = BucketURL + "state"
			cfg.IdleTime = IdleTime
			cfg.ArenaBytes = 256 << 20
		}).CacheFixture
		s.Ctx = t.Context()
		f(t, s)
	})
}

// Grant returns the configuration of a writer with a new token for a directory, and that token's ID.
func (s *BucketFixture) Grant(dir string) (core.Config, string) {
	grants := []admin.Grant{{Namespace: BucketURL + dir, Read: true, Write: true}}
	token, info, err := s.Admin.CreateToken(s.Ctx, admin.TokenSpec{Name: rand.Text(), Grants: grants})
	require.NoError(s.T, err)
	cfg := s.ClientConfig
	cfg.Token = token
	cfg.TokenFile = ""
	cfg.Namespace = BucketURL + dir
	cfg.Writable = true
	return cfg, info.ID
}

// Open returns a client, which the caller must close.
func (s *BucketFixture) Open(cfg core.Config) *core.Client {
	c, err := core.Dial(s.Ctx, cfg)
	require.NoError(s.T, err)
	return c
}

// Save writes a file.
func (s *BucketFixture) Save(c *core.Client, key, value string) {
	_, err := c.Put(s.Ctx, []byte(key), []byte(value))
	require.NoError(s.T, err)
}

// RunJob saves one file, and leaves its upload to the cluster.
func (s *BucketFixture) RunJob(cfg core.Config, key, value string) {
	c := s.Open(cfg)
	defer c.Close()
	s.Save(c, key, value)
}

// RequireFile checks the contents of a file.
func (s *BucketFixture) RequireFile(c *core.Client, key, want string) {
	s.T.Helper()
	v, err := c.Get(s.Ctx, []byte(key))
	require.NoError(s.T, err)
	require.Equal(s.T, want, string(v.Data))
}

// Namespace returns the namespace of a directory in the bucket, or nil if it has none.
func (s *BucketFixture) Namespace(dir string) *kvdv1.NamespaceInfo {
	return s.MetaLeader().Cluster.Namespaces.ByName(BucketURL + dir)
}

// Head returns the head in the catalog of a directory's namespace.
func (s *BucketFixture) Head(dir string) *kvdv1.Head {
	c, err := s.Nodes[0].Cache.Catalogs.Read(s.Ctx, s.Namespace(dir).GetId())
	require.NoError(s.T, err)
	return c.Head
}

// EvictDir removes what a job has read, which would keep its namespace for a day.
func (s *BucketFixture) EvictDir(dir string) {
	_, err := s.Admin.Evict(s.Ctx, BucketURL+dir, admin.EvictOptions{Force: true})
	require.NoError(s.T, err)
}
