package checkpoint_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func awaitCleanup(s *servertest.BucketFixture) { time.Sleep(3 * servertest.IdleTime) }

func TestCleanupKeepsWhatCannotBeRecreated(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		s.Refused.Store(true)
		kept := map[string]func(core.Config){
			"dirty/": func(cfg core.Config) { s.RunJob(cfg, "stuck", "weights") },
			"open/": func(cfg core.Config) {
				cfg.Writable = false
				c := s.Open(cfg)
				t.Cleanup(func() { _ = c.Close() })
			},
			"listed/": func(cfg core.Config) {
				c := s.Open(cfg)
				defer c.Close()
				require.NoError(t, c.Flush(s.Ctx, nil, nil))
				_, err := c.Listing(s.Ctx, nil)
				require.NoError(t, err)
			},
			"configured/": func(cfg core.Config) {
				_, err := s.Admin.UpdateNamespace(s.Ctx, cfg.Namespace, admin.NamespaceUpdate{DirtyLimit: new(uint64(1 << 30))})
				require.NoError(t, err)
			},
			"lost/": func(core.Config) {
				req := &kvdv1.UpdateNamespaceRequest{NamespaceId: s.Namespace("lost/").GetId(), PossibleLoss: new("a test")}
				_, err := s.Nodes[0].Cluster.Meta.UpdateNamespace(s.Ctx, req)
				require.NoError(t, err)
			},
		}
		for dir, use := range kept {
			cfg, _ := s.Grant(dir)
			s.RunJob(cfg, "model", "weights")
			use(cfg)
		}
		finished, _ := s.Grant("finished/")
		s.RunJob(finished, "model", "weights")
		rolledBack := &kvdv1.UpdateNamespaceRequest{NamespaceId: s.Namespace("finished/").GetId(), RolledBack: true}
		_, err := s.Nodes[0].Cluster.Meta.UpdateNamespace(s.Ctx, rolledBack)
		require.NoError(t, err)
		awaitCleanup(s)
		require.Nil(t, s.Namespace("finished/"))
		for dir := range kept {
			require.NotNil(t, s.Namespace(dir), dir)
		}
		s.Refused.Store(false)
		awaitCleanup(s)
		require.Equal(t, "weights", string(s.Bucket.Contents("dirty/stuck")))
	})
}

func TestCleanupLeavesARunningJobItsCachedMetadata(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		cfg, _ := s.Grant("runs/")
		cfg.Namespace = servertest.BucketURL + "runs/running/"
		cfg.MaxAge = 24 * time.Hour
		client := s.Open(cfg)
		defer client.Close()
		running := client.CacheListings(cfg.MaxAge)
		s.Save(running, "model", "weights")
		_, err := running.Stat(s.Ctx, []byte("next"))
		require.ErrorIs(t, err, kvd.ErrNotFound)

		cfg.Namespace = servertest.BucketURL + "runs/finished/"
		s.RunJob(cfg, "model", "weights")
		awaitCleanup(s)
		require.NotEmpty(t, s.Head("runs/").Invalidations)

		s.Down.Store(true)
		defer s.Down.Store(false)
		ctx, cancel := context.WithTimeout(s.Ctx, 30*time.Second)
		defer cancel()
		_, err = running.Stat(ctx, []byte("next"))
		require.ErrorIs(t, err, kvd.ErrNotFound)
	})
}

func TestCleanupRacesWithUse(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		n := s.Nodes[0]
		uses := map[string]func(*kvdv1.NamespaceInfo) error{
			"write": func(ns *kvdv1.NamespaceInfo) error {
				done, err := n.Checkpoint.Ownership.Admit(s.Ctx, ns, "key")
				if err == nil {
					done()
				}
				return err
			},
			"revision": func(ns *kvdv1.NamespaceInfo) error {
				_, err := n.Cache.Catalogs.Update(s.Ctx, ns.GetId(), func(c catalog.Catalog) error {
					c.Add(&kvdv1.Revision{Id: "new"}, time.Now())
					return nil
				})
				return err
			},
			"setting": func(ns *kvdv1.NamespaceInfo) error {
				req := &kvdv1.UpdateNamespaceRequest{NamespaceId: ns.GetId(), DirtyLimitBytes: new(uint64(1 << 30))}
				_, err := n.Cluster.Meta.UpdateNamespace(s.Ctx, req)
				return err
			},
		}
		// begin takes all steps of a new namespace's collection but the last.
		begin := func(dir string) (_ core.Config, finish func() (dropped bool)) {
			s.Bucket.Put(dir+"file", []byte("data"))
			cfg, _ := s.Grant(dir)
			cfg.Writable = false
			require.NoError(t, s.Open(cfg).Close())
			const collection = 7
			id := s.Namespace(dir).GetId()
			step := func(action kvdv1.CollectionOp_Action) bool {
				op := &kvdv1.CollectionOp{Action: action, NamespaceId: id, CollectionId: collection}
				resp, err := n.Cluster.Meta.ChangeCollection(s.Ctx, op)
				require.NoError(t, err)
				return resp.GetDropped()
			}
			step(kvdv1.CollectionOp_ACTION_BEGIN)
			_, err := n.Cache.Catalogs.Update(s.Ctx, id, func(c catalog.Catalog) error {
				c.CollectionId = collection
				return nil
			})
			require.NoError(t, err)
			return cfg, func() bool { return step(kvdv1.CollectionOp_ACTION_FINISH) }
		}

		cfg, finish := begin("session/")
		require.NoError(t, s.Open(cfg).Close())
		require.False(t, finish())
		for name, use := range uses {
			_, finish := begin(name + "-early/")
			require.NoError(t, use(s.Namespace(name+"-early/")), name)
			require.False(t, finish(), name)

			_, finish = begin(name + "-late/")
			ns := s.Namespace(name + "-late/")
			require.True(t, finish(), name)
			require.Equal(t, kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE, rpcerr.ReasonOf(use(ns)), name)
		}
	})
}

func TestCleanupFencesAClientThatWasCutOff(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		cfg, _ := s.Grant("job/")
		var cutOff atomic.Bool
		connected, disconnect := context.WithCancel(s.Ctx)
		defer disconnect()
		remote := cfg
		remote.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			if cutOff.Load() {
				return nil, syscall.EHOSTUNREACH
			}
			conn, err := servertest.Dial(ctx, addr)
			if err == nil && connected.Err() == nil {
				context.AfterFunc(connected, func() { _ = conn.Close() })
			}
			return conn, err
		}
		c := s.Open(remote)
		defer c.Close()
		s.Save(c, "model", "old")
		s.RequireFile(c, "model", "old")
		s.EvictDir("job/")
		cutOff.Store(true)
		disconnect()
		awaitCleanup(s)
		require.Nil(t, s.Namespace("job/"))

		s.RunJob(cfg, "model", "new")
		cutOff.Store(false)
		s.RequireFile(c, "model", "new")
		_, err := c.Put(s.Ctx, []byte("model"), []byte("late"))
		require.ErrorIs(t, err, kvd.ErrFenced)
		require.ErrorIs(t, c.Flush(s.Ctx, nil, nil), kvd.ErrFenced)
	})
}

func TestClientOutlastsItsNamespaces(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		s.Bucket.Put("job/sample", []byte("data"))
		tenant, _ := s.Grant("job/")
		operator := s.ClientConfig
		operator.Namespace = tenant.Namespace
		operator.Writable = true
		key := []byte("sample")
		reads := map[string]func(*core.Client) error{
			"get":     func(c *core.Client) error { return errorOf(c.Get(s.Ctx, key)) },
			"stat":    func(c *core.Client) error { return errorOf(c.Stat(s.Ctx, key)) },
			"batch":   func(c *core.Client) error { return c.GetMany(s.Ctx, core.Items(key), nil)[0].Err },
			"at":      func(c *core.Client) error { return errorOf(c.At(s.Ctx, "")) },
			"listing": func(c *core.Client) error { return errorOf(c.Listing(s.Ctx, nil)) },
		}
		for _, cfg := range []core.Config{tenant, operator} {
			c := s.Open(cfg)
			for name, read := range reads {
				require.NoError(t, s.Admin.ForceDropNamespace(s.Ctx, cfg.Namespace))
				time.Sleep(time.Second)
				require.NoError(t, read(c), name)
				require.ErrorIs(t, errorOf(c.Put(s.Ctx, key, nil)), kvd.ErrFenced, name)
			}
			require.NoError(t, c.Close())
		}
	})
}

func TestWaitOutlastsItsNamespace(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		s.Bucket.Put("job/sample", []byte("data"))
		cfg, _ := s.Grant("job/")
		c := s.Open(cfg)
		defer c.Close()
		// The first wait begins before any drop, and the second one after two.
		for _, key := range []string{"first", "second"} {
			created := servertest.StartWait(t, c, key, 0)
			for range 2 {
				time.Sleep(5 * time.Second)
				require.NoError(t, s.Admin.ForceDropNamespace(s.Ctx, cfg.Namespace))
			}
			time.Sleep(5 * time.Second)
			require.Empty(t, created)
			s.Bucket.Put("job/"+key, nil)
			require.NotZero(t, <-created)
		}
		require.ErrorIs(t, errorOf(c.Put(s.Ctx, []byte("done"), nil)), kvd.ErrFenced)
	})
}

func TestWaitOutlastsAnOutageAfterADrop(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		s.Bucket.Put("job/ready", nil)
		cfg, _ := s.Grant("job/")
		c := s.Open(cfg)
		defer c.Close()
		require.NoError(t, s.Admin.ForceDropNamespace(s.Ctx, cfg.Namespace))
		require.ErrorIs(t, errorOf(c.Put(s.Ctx, []byte("done"), nil)), kvd.ErrFenced)
		s.StopNode(0)
		found := servertest.StartWait(t, c, "ready", 0)
		time.Sleep(2 * time.Minute) // longer than a dial may take
		s.MustStart(0)
		require.NotZero(t, <-found)
	})
}

func TestReplacementOfAWriterReadsCurrentData(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		cfg, _ := s.Grant("job/")
		c := s.Open(cfg)
		defer c.Close()
		require.NoError(t, s.Admin.ForceDropNamespace(s.Ctx, cfg.Namespace))
		for _, step := range []string{"100", "900"} {
			s.Bucket.Put("job/last", []byte(step))
			time.Sleep(time.Second)
			value, err := c.Get(s.Ctx, []byte("last"))
			require.NoError(t, err)
			require.Equal(t, step, string(value.Data))
		}
	})
}

func TestClientReadsWithANarrowerTokenAfterADrop(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		s.Bucket.Put("team/job/sample", []byte("data"))
		cfg, wideID := s.Grant("team/")
		cfg.Namespace += "job/"
		cfg.TokenFile = filepath.Join(t.TempDir(), "token")
		require.NoError(t, os.WriteFile(cfg.TokenFile, []byte(cfg.Token), 0o600))
		cfg.Token = ""
		c := s.Open(cfg)
		defer c.Close()

		require.NoError(t, s.Admin.RevokeToken(s.Ctx, wideID))
		require.NoError(t, s.Admin.ForceDropNamespace(s.Ctx, servertest.BucketURL+"team/"))
		narrow, _ := s.Grant("team/job/")
		require.NoError(t, os.WriteFile(cfg.TokenFile, []byte(narrow.Token), 0o600))
		time.Sleep(5 * time.Second)
		require.NoError(t, errorOf(c.Get(s.Ctx, []byte("sample"))))
		require.ErrorIs(t, errorOf(c.Put(s.Ctx, []byte("sample"), nil)), kvd.ErrFenced)
	})
}

func errorOf[T any](_ T, err error) error { return err }

func TestCleanupFencesTheTimelineOfAClosedClient(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		cfg, _ := s.Grant("job/")
		first := s.Open(cfg)
		s.Save(first, "model", "weights")
		cfg.Timeline = first.Timeline()
		require.NoError(t, first.Close())
		awaitCleanup(s)
		require.Nil(t, s.Namespace("job/"))

		returning := s.Open(cfg)
		defer returning.Close()
		s.RequireFile(returning, "model", "weights")
		require.ErrorIs(t, errorOf(returning.Put(s.Ctx, []byte("done"), nil)), kvd.ErrFenced)
		require.ErrorIs(t, returning.Flush(s.Ctx, nil, nil), kvd.ErrFenced)
	})
}

func TestCleanupSplitsWrittenDirectoriesAgain(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		s.Bucket.Put("team/proj/0/model", []byte("old"))
		team, _ := s.Grant("team/proj/")
		root := s.ClientConfig
		root.Namespace = servertest.BucketURL + "team/"
		readers := map[string]*core.Client{} // by the path of the team's directory
		for dir, cfg := range map[string]core.Config{"": team, "proj/": root} {
			cfg.Writable = false
			cfg.MaxAge = time.Hour
			c := s.Open(cfg)
			defer c.Close()
			s.RequireFile(c, dir+"0/model", "old")
			readers[dir] = c
		}
		in := func(dir string) core.Config {
			cfg := team
			cfg.Namespace += dir
			return cfg
		}
		running := s.Open(in("running/"))
		defer running.Close()
		s.Save(running, "model", "weights")
		s.RunJob(in("0/"), "model", "new")
		for i := range 25 {
			s.RunJob(in(fmt.Sprintf("%0200d/", i)), "model", "weights")
		}
		require.True(t, dirset.Set(s.Head("team/proj/").Written).Contains("data/sample"))

		awaitCleanup(s)
		require.Equal(t, []string{"running/*"}, s.Head("team/proj/").Written)
		require.Equal(t, []string{"proj/running/*"}, s.Head("team/").External)
		for dir, c := range readers {
			s.RequireFile(c, dir+"0/model", "new") // It has never seen that directory in a head.
		}
		s.Refused.Store(true)
		s.RunJob(in("0/"), "stuck", "dirty")
		s.RequireFile(readers[""], "0/stuck", "dirty")
		s.Refused.Store(false)
	})
}

func TestCleanupReachesTheSuccessor(t *testing.T) {
	testutil.Slow(t)
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		cfg, _ := s.Grant("job/")
		s.RunJob(cfg, "model", "weights")
		collected := s.Namespace("job/").GetId()
		awaitCleanup(s)
		s.StopNode(0)
		s.Configs[0].DataDir = t.TempDir()
		s.MustStart(0)
		require.Nil(t, s.Namespace("job/"))
		c := s.Open(cfg)
		defer c.Close()
		require.Greater(t, s.Namespace("job/").GetId(), collected)
		s.RequireFile(c, "model", "weights")
		require.NoError(t, c.Flush(s.Ctx, nil, nil))
	})
}

// marksIn returns the marks in a directory.
func marksIn(b *s3test.Memory, dir string) []string { return b.Keys(dir + origin.MarkDir + "/") }

func TestNamespacesOfADirectoryLeaveOneMark(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		operator := s.ClientConfig
		operator.Namespace = servertest.BucketURL + "job/"
		operator.Writable = true
		s.RunJob(operator, "model", "first")
		awaitCleanup(s)
		first := marksIn(s.Bucket, "job/")
		require.NotEmpty(t, first)

		cfg, _ := s.Grant("job/")
		for range 2 {
			s.RunJob(cfg, "model", "weights")
			awaitCleanup(s)
			require.Nil(t, s.Namespace("job/"))
			require.ElementsMatch(t, first, marksIn(s.Bucket, "job/"))
		}
	})
}

func TestSuccessorUploadsToADeletedDirectory(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		servertest.WithBucket(t, nodes, func(t *testing.T, s *servertest.BucketFixture) {
			cfg, _ := s.Grant("job/")
			saveAndFlush := func(model string) {
				c := s.Open(cfg)
				defer c.Close()
				s.Save(c, "model", model)
				require.NoError(t, c.Flush(s.Ctx, nil, nil))
			}
			saveAndFlush("first")
			marks := marksIn(s.Bucket, "job/")
			id := s.Namespace("job/").GetId()
			var stops sync.WaitGroup
			for i := range nodes {
				stops.Go(func() { s.StopNode(i) })
			}
			stops.Wait()
			for _, key := range append(marks, "job/model") {
				s.Bucket.Delete(key)
			}

			all := make([]int, nodes)
			for i := range nodes {
				all[i] = i
				s.Configs[i].DataDir = t.TempDir()
			}
			s.MustStart(all...)
			saveAndFlush("second")
			require.Equal(t, id, s.Namespace("job/").GetId(), "a new namespace would have made the mark")
			require.Equal(t, "second", string(s.Bucket.Contents("job/model")))
			require.Len(t, marksIn(s.Bucket, "job/"), 1)
		})
	}
}

func TestMarkThatAnotherNodeSeesIsNotRecreated(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		servertest.Network().BufferBytes = 8 << 10 // There are many short connections.
		var buckets [3]*s3test.Memory              // The same URL leads to another on each node.
		for i := range buckets {
			buckets[i] = &s3test.Memory{}
		}
		w := servertest.StartWritableWithConfig(t, len(buckets), 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, buckets[max(servertest.FounderID(cfg), 1)-1].Store("lab", nil))
			cfg.ArenaBytes = 256 << 20
		})
		s := &servertest.BucketFixture{CacheFixture: w.CacheFixture}
		for job := range 4 { // so that some queues are led by nodes that have not made their marks
			dir := fmt.Sprintf("job%d/", job)
			cfg, _ := s.Grant(dir)
			s.RunJob(cfg, "model", "weights")
			time.Sleep(time.Second)
			marked := 0
			for _, b := range buckets {
				marked += len(marksIn(b, dir))
			}
			require.Equal(t, 1, marked)
		}
	})
}
