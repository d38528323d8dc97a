package server

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/s3test"
	"github.com/kvd-io/kvd/test/testutil"
)

const (
	labURL       = "s3://lab/"
	testIdleTime = 8 * time.Second
)

// A sharedCluster has tokens and a state, and cleans up after testIdleTime.
type sharedCluster struct {
	*cacheFixture
	bucket  *s3test.Memory
	refused atomic.Bool // whether uploads of files named "stuck" fail
	down    atomic.Bool // whether all requests fail, except those of the state
}

func withSharedCluster(t *testing.T, nodes int, f func(*testing.T, *sharedCluster)) {
	virtual(t, func(t *testing.T) {
		virtualNet.BufferBytes = 8 << 10 // There are many short connections.
		s := &sharedCluster{bucket: &s3test.Memory{}}
		store := s.bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
			time.Sleep(time.Millisecond)
			if s.down.Load() && !strings.Contains(r.Key, "state") {
				return origin.Answered(origin.ErrUnavailable)
			}
			if r.Size > 0 && strings.HasSuffix(r.Key, "/stuck") && s.refused.Load() {
				return origin.Answered(origin.ErrDenied)
			}
			return serve()
		})
		s.cacheFixture = startWritable(t, nodes, 0, func(cfg *Config) {
			cfg.Stores = append(cfg.Stores, store)
			cfg.State = labURL + "state"
			cfg.IdleTime = testIdleTime
			cfg.ArenaBytes = 256 << 20
		}).cacheFixture
		s.ctx = t.Context()
		f(t, s)
	})
}

// grant returns the configuration of a writer with a new token for a directory, and that token's ID.
func (s *sharedCluster) grant(dir string) (core.Config, string) {
	grants := []admin.Grant{{Namespace: labURL + dir, Read: true, Write: true}}
	token, info, err := s.admin.CreateToken(s.ctx, admin.TokenSpec{Name: rand.Text(), Grants: grants})
	require.NoError(s.t, err)
	cfg := s.cfg
	cfg.Token = token
	cfg.TokenFile = ""
	cfg.Namespace = labURL + dir
	cfg.Writable = true
	return cfg, info.ID
}

func (s *sharedCluster) open(cfg core.Config) *core.Client {
	c, err := core.Dial(s.ctx, cfg)
	require.NoError(s.t, err)
	return c
}

func (s *sharedCluster) save(c *core.Client, key, value string) {
	_, err := c.Put(s.ctx, []byte(key), []byte(value))
	require.NoError(s.t, err)
}

// runJob saves one file, and leaves its upload to the cluster.
func (s *sharedCluster) runJob(cfg core.Config, key, value string) {
	c := s.open(cfg)
	defer c.Close()
	s.save(c, key, value)
}

func (s *sharedCluster) requireFile(c *core.Client, key, want string) {
	s.t.Helper()
	v, err := c.Get(s.ctx, []byte(key))
	require.NoError(s.t, err)
	require.Equal(s.t, want, string(v.Data))
}

func (s *sharedCluster) namespace(dir string) *kvdv1.NamespaceInfo {
	return s.metaLeader().cluster.Namespaces.ByName(labURL + dir)
}

func (s *sharedCluster) head(dir string) *kvdv1.Head {
	c, err := s.nodes[0].cache.Catalogs.Read(s.ctx, s.namespace(dir).GetId())
	require.NoError(s.t, err)
	return c.Head
}

// evictDir removes what a job has read, which would keep its namespace for a day.
func (s *sharedCluster) evictDir(dir string) {
	_, err := s.admin.Evict(s.ctx, labURL+dir, admin.EvictOptions{Force: true})
	require.NoError(s.t, err)
}

func (s *sharedCluster) awaitCleanup() { time.Sleep(3 * testIdleTime) }

func TestCleanupKeepsWhatCannotBeRecreated(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		s.refused.Store(true)
		kept := map[string]func(core.Config){
			"dirty/": func(cfg core.Config) { s.runJob(cfg, "stuck", "weights") },
			"open/": func(cfg core.Config) {
				cfg.Writable = false
				c := s.open(cfg)
				t.Cleanup(func() { _ = c.Close() })
			},
			"listed/": func(cfg core.Config) {
				c := s.open(cfg)
				defer c.Close()
				require.NoError(t, c.Flush(s.ctx, nil, nil))
				_, err := c.Listing(s.ctx, nil)
				require.NoError(t, err)
			},
			"configured/": func(cfg core.Config) {
				_, err := s.admin.UpdateNamespace(s.ctx, cfg.Namespace, admin.NamespaceUpdate{DirtyLimit: new(uint64(1 << 30))})
				require.NoError(t, err)
			},
			"lost/": func(core.Config) {
				req := &kvdv1.UpdateNamespaceRequest{NamespaceId: s.namespace("lost/").GetId(), PossibleLoss: new("a test")}
				_, err := s.nodes[0].cluster.Meta.UpdateNamespace(s.ctx, req)
				require.NoError(t, err)
			},
		}
		for dir, use := range kept {
			cfg, _ := s.grant(dir)
			s.runJob(cfg, "model", "weights")
			use(cfg)
		}
		finished, _ := s.grant("finished/")
		s.runJob(finished, "model", "weights")
		rolledBack := &kvdv1.UpdateNamespaceRequest{NamespaceId: s.namespace("finished/").GetId(), RolledBack: true}
		_, err := s.nodes[0].cluster.Meta.UpdateNamespace(s.ctx, rolledBack)
		require.NoError(t, err)
		s.awaitCleanup()
		require.Nil(t, s.namespace("finished/"))
		for dir := range kept {
			require.NotNil(t, s.namespace(dir), dir)
		}
		s.refused.Store(false)
		s.awaitCleanup()
		require.Equal(t, "weights", string(s.bucket.Contents("dirty/stuck")))
	})
}

func TestCleanupLeavesARunningJobItsAnswers(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		cfg, _ := s.grant("runs/")
		cfg.Namespace = labURL + "runs/running/"
		cfg.MaxAge = 24 * time.Hour
		client := s.open(cfg)
		defer client.Close()
		running := client.CacheListings(cfg.MaxAge)
		s.save(running, "model", "weights")
		_, err := running.Stat(s.ctx, []byte("next"))
		require.ErrorIs(t, err, kvd.ErrNotFound)

		cfg.Namespace = labURL + "runs/finished/"
		s.runJob(cfg, "model", "weights")
		s.awaitCleanup()
		require.NotEmpty(t, s.head("runs/").Invalidations)

		s.down.Store(true)
		defer s.down.Store(false)
		ctx, cancel := context.WithTimeout(s.ctx, 30*time.Second)
		defer cancel()
		_, err = running.Stat(ctx, []byte("next"))
		require.ErrorIs(t, err, kvd.ErrNotFound)
	})
}

func TestCleanupRacesWithUse(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		n := s.nodes[0]
		uses := map[string]func(*kvdv1.NamespaceInfo) error{
			"write": func(ns *kvdv1.NamespaceInfo) error {
				done, err := n.checkpoint.Ownership.Admit(s.ctx, ns, "key")
				if err == nil {
					done()
				}
				return err
			},
			"revision": func(ns *kvdv1.NamespaceInfo) error {
				_, err := n.cache.Catalogs.Update(s.ctx, ns.GetId(), func(c catalog.Catalog) error {
					c.Add(&kvdv1.Revision{Id: "new"}, time.Now())
					return nil
				})
				return err
			},
			"setting": func(ns *kvdv1.NamespaceInfo) error {
				req := &kvdv1.UpdateNamespaceRequest{NamespaceId: ns.GetId(), DirtyLimitBytes: new(uint64(1 << 30))}
				_, err := n.cluster.Meta.UpdateNamespace(s.ctx, req)
				return err
			},
		}
		// begin takes all steps of a new namespace's collection but the last.
		begin := func(dir string) (_ core.Config, finish func() (dropped bool)) {
			s.bucket.Put(dir+"file", []byte("data"))
			cfg, _ := s.grant(dir)
			cfg.Writable = false
			require.NoError(t, s.open(cfg).Close())
			const collection = 7
			id := s.namespace(dir).GetId()
			step := func(action kvdv1.CollectionOp_Action) bool {
				op := &kvdv1.CollectionOp{Action: action, NamespaceId: id, CollectionId: collection}
				resp, err := n.cluster.Meta.ChangeCollection(s.ctx, op)
				require.NoError(t, err)
				return resp.GetDropped()
			}
			step(kvdv1.CollectionOp_ACTION_BEGIN)
			_, err := n.cache.Catalogs.Update(s.ctx, id, func(c catalog.Catalog) error {
				c.CollectionId = collection
				return nil
			})
			require.NoError(t, err)
			return cfg, func() bool { return step(kvdv1.CollectionOp_ACTION_FINISH) }
		}

		cfg, finish := begin("session/")
		require.NoError(t, s.open(cfg).Close())
		require.False(t, finish())
		for name, use := range uses {
			_, finish := begin(name + "-early/")
			require.NoError(t, use(s.namespace(name+"-early/")), name)
			require.False(t, finish(), name)

			_, finish = begin(name + "-late/")
			ns := s.namespace(name + "-late/")
			require.True(t, finish(), name)
			require.Equal(t, kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE, rpcerr.ReasonOf(use(ns)), name)
		}
	})
}

func TestCleanupFencesAClientThatWasCutOff(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		cfg, _ := s.grant("job/")
		var cutOff atomic.Bool
		connected, disconnect := context.WithCancel(s.ctx)
		defer disconnect()
		remote := cfg
		remote.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			if cutOff.Load() {
				return nil, syscall.EHOSTUNREACH
			}
			conn, err := testDial(ctx, addr)
			if err == nil && connected.Err() == nil {
				context.AfterFunc(connected, func() { _ = conn.Close() })
			}
			return conn, err
		}
		c := s.open(remote)
		defer c.Close()
		s.save(c, "model", "old")
		s.requireFile(c, "model", "old")
		s.evictDir("job/")
		cutOff.Store(true)
		disconnect()
		s.awaitCleanup()
		require.Nil(t, s.namespace("job/"))

		s.runJob(cfg, "model", "new")
		cutOff.Store(false)
		s.requireFile(c, "model", "new")
		_, err := c.Put(s.ctx, []byte("model"), []byte("late"))
		require.ErrorIs(t, err, kvd.ErrFenced)
		require.ErrorIs(t, c.Flush(s.ctx, nil, nil), kvd.ErrFenced)
	})
}

func TestClientOutlastsItsNamespaces(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		s.bucket.Put("job/sample", []byte("data"))
		tenant, _ := s.grant("job/")
		operator := s.cfg
		operator.Namespace = tenant.Namespace
		operator.Writable = true
		key := []byte("sample")
		reads := map[string]func(*core.Client) error{
			"get":     func(c *core.Client) error { return errorOf(c.Get(s.ctx, key)) },
			"stat":    func(c *core.Client) error { return errorOf(c.Stat(s.ctx, key)) },
			"batch":   func(c *core.Client) error { return c.GetMany(s.ctx, core.Items(key), nil)[0].Err },
			"at":      func(c *core.Client) error { return errorOf(c.At(s.ctx, "")) },
			"listing": func(c *core.Client) error { return errorOf(c.Listing(s.ctx, nil)) },
		}
		for _, cfg := range []core.Config{tenant, operator} {
			c := s.open(cfg)
			for name, read := range reads {
				require.NoError(t, s.admin.ForceDropNamespace(s.ctx, cfg.Namespace))
				time.Sleep(time.Second)
				require.NoError(t, read(c), name)
				require.ErrorIs(t, errorOf(c.Put(s.ctx, key, nil)), kvd.ErrFenced, name)
			}
			require.NoError(t, c.Close())
		}
	})
}

func TestReplacementOfAWriterReadsCurrentData(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		cfg, _ := s.grant("job/")
		c := s.open(cfg)
		defer c.Close()
		require.NoError(t, s.admin.ForceDropNamespace(s.ctx, cfg.Namespace))
		for _, step := range []string{"100", "900"} {
			s.bucket.Put("job/last", []byte(step))
			time.Sleep(time.Second)
			value, err := c.Get(s.ctx, []byte("last"))
			require.NoError(t, err)
			require.Equal(t, step, string(value.Data))
		}
	})
}

func TestClientReadsWithANarrowerTokenAfterADrop(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		s.bucket.Put("team/job/sample", []byte("data"))
		cfg, wideID := s.grant("team/")
		narrow, _ := s.grant("team/job/")
		cfg.Namespace = narrow.Namespace
		cfg.TokenFile = filepath.Join(t.TempDir(), "token")
		require.NoError(t, os.WriteFile(cfg.TokenFile, []byte(cfg.Token), 0o600))
		cfg.Token = ""
		c := s.open(cfg)
		defer c.Close()

		require.NoError(t, s.admin.RevokeToken(s.ctx, wideID))
		require.NoError(t, s.admin.ForceDropNamespace(s.ctx, labURL+"team/"))
		require.NoError(t, os.WriteFile(cfg.TokenFile, []byte(narrow.Token), 0o600))
		time.Sleep(5 * time.Second)
		require.NoError(t, errorOf(c.Get(s.ctx, []byte("sample"))))
		require.ErrorIs(t, errorOf(c.Put(s.ctx, []byte("sample"), nil)), kvd.ErrFenced)
	})
}

func errorOf[T any](_ T, err error) error { return err }

func TestCleanupFencesTheTimelineOfAClosedClient(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		cfg, _ := s.grant("job/")
		first := s.open(cfg)
		s.save(first, "model", "weights")
		cfg.Timeline = first.Timeline()
		require.NoError(t, first.Close())
		s.awaitCleanup()
		require.Nil(t, s.namespace("job/"))

		returning := s.open(cfg)
		defer returning.Close()
		s.requireFile(returning, "model", "weights")
		require.ErrorIs(t, errorOf(returning.Put(s.ctx, []byte("done"), nil)), kvd.ErrFenced)
		require.ErrorIs(t, returning.Flush(s.ctx, nil, nil), kvd.ErrFenced)
	})
}

func TestCleanupSplitsWrittenDirectoriesAgain(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		s.bucket.Put("team/proj/0/model", []byte("old"))
		team, _ := s.grant("team/proj/")
		wide, _ := s.grant("team/")
		var readers []*core.Client
		for _, cfg := range []core.Config{team, wide} {
			cfg.Namespace = team.Namespace
			cfg.Writable = false
			cfg.MaxAge = time.Hour
			c := s.open(cfg)
			defer c.Close()
			s.requireFile(c, "0/model", "old")
			readers = append(readers, c)
		}
		in := func(dir string) core.Config {
			cfg := team
			cfg.Namespace += dir
			return cfg
		}
		running := s.open(in("running/"))
		defer running.Close()
		s.save(running, "model", "weights")
		s.runJob(in("0/"), "model", "new")
		for i := range 25 {
			s.runJob(in(fmt.Sprintf("%0200d/", i)), "model", "weights")
		}
		require.True(t, dirset.Set(s.head("team/proj/").Written).Contains("data/sample"))

		s.awaitCleanup()
		require.Equal(t, []string{"running/*"}, s.head("team/proj/").Written)
		require.Equal(t, []string{"proj/running/*"}, s.head("team/").External)
		for _, c := range readers {
			s.requireFile(c, "0/model", "new") // It has never seen that directory in a head.
		}
		s.refused.Store(true)
		s.runJob(in("0/"), "stuck", "dirty")
		s.requireFile(readers[0], "0/stuck", "dirty")
		s.refused.Store(false)
	})
}

func TestCleanupReachesTheSuccessor(t *testing.T) {
	testutil.Slow(t)
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		cfg, _ := s.grant("job/")
		s.runJob(cfg, "model", "weights")
		collected := s.namespace("job/").GetId()
		s.awaitCleanup()
		s.stopNode(0)
		s.cfgs[0].DataDir = t.TempDir()
		s.mustStart(0)
		require.Nil(t, s.namespace("job/"))
		c := s.open(cfg)
		defer c.Close()
		require.Greater(t, s.namespace("job/").GetId(), collected)
		s.requireFile(c, "model", "weights")
		require.NoError(t, c.Flush(s.ctx, nil, nil))
	})
}

// marksIn returns the marks in a directory.
func marksIn(b *s3test.Memory, dir string) []string { return b.Keys(dir + origin.MarkDir + "/") }

func TestNamespacesOfADirectoryLeaveOneMark(t *testing.T) {
	withSharedCluster(t, 1, func(t *testing.T, s *sharedCluster) {
		operator := s.cfg
		operator.Namespace = labURL + "job/"
		operator.Writable = true
		s.runJob(operator, "model", "first")
		s.awaitCleanup()
		first := marksIn(s.bucket, "job/")
		require.NotEmpty(t, first)

		cfg, _ := s.grant("job/")
		for range 2 {
			s.runJob(cfg, "model", "weights")
			s.awaitCleanup()
			require.Nil(t, s.namespace("job/"))
			require.ElementsMatch(t, first, marksIn(s.bucket, "job/"))
		}
	})
}

func TestSuccessorUploadsToADeletedDirectory(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		withSharedCluster(t, nodes, func(t *testing.T, s *sharedCluster) {
			cfg, _ := s.grant("job/")
			saveAndFlush := func(model string) {
				c := s.open(cfg)
				defer c.Close()
				s.save(c, "model", model)
				require.NoError(t, c.Flush(s.ctx, nil, nil))
			}
			saveAndFlush("first")
			marks := marksIn(s.bucket, "job/")
			id := s.namespace("job/").GetId()
			var stops sync.WaitGroup
			for i := range nodes {
				stops.Go(func() { s.stopNode(i) })
			}
			stops.Wait()
			for _, key := range append(marks, "job/model") {
				s.bucket.Delete(key)
			}

			all := make([]int, nodes)
			for i := range nodes {
				all[i] = i
				s.cfgs[i].DataDir = t.TempDir()
			}
			s.mustStart(all...)
			saveAndFlush("second")
			require.Equal(t, id, s.namespace("job/").GetId(), "a new namespace would have made the mark")
			require.Equal(t, "second", string(s.bucket.Contents("job/model")))
			require.Len(t, marksIn(s.bucket, "job/"), 1)
		})
	}
}

func TestMarkThatAnotherNodeSeesIsNotRecreated(t *testing.T) {
	virtual(t, func(t *testing.T) {
		virtualNet.BufferBytes = 8 << 10 // There are many short connections.
		var buckets [3]*s3test.Memory    // The same URL leads to another on each node.
		for i := range buckets {
			buckets[i] = &s3test.Memory{}
		}
		s := &sharedCluster{cacheFixture: startWritable(t, len(buckets), 0, func(cfg *Config) {
			cfg.Stores = append(cfg.Stores, buckets[max(founderID(cfg), 1)-1].Store("lab", nil))
			cfg.ArenaBytes = 256 << 20
		}).cacheFixture}
		for job := range 4 { // so that some queues are led by nodes that have not made their marks
			dir := fmt.Sprintf("job%d/", job)
			cfg, _ := s.grant(dir)
			s.runJob(cfg, "model", "weights")
			time.Sleep(time.Second)
			marked := 0
			for _, b := range buckets {
				marked += len(marksIn(b, dir))
			}
			require.Equal(t, 1, marked)
		}
	})
}
