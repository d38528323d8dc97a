package cache_test

import (
	"context"
	"fmt"
	"path"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// uploadTime is how long each upload of a slowUploads takes.
const uploadTime = time.Second

// slowUploads is a cluster whose bucket takes uploadTime for each file under proj/, or fails it.
type slowUploads struct {
	*servertest.BucketFixture
	failures sync.Map // errors, by the last element of a key
}

func withSlowUploads(t *testing.T, nodes int, f func(*testing.T, *slowUploads)) {
	servertest.Virtual(t, func(t *testing.T) {
		servertest.Network().BufferBytes = 8 << 10 // There are many short connections.
		s := &slowUploads{BucketFixture: &servertest.BucketFixture{Bucket: &s3test.Memory{}}}
		store := s.Bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
			time.Sleep(time.Millisecond)
			if r.Size == 0 || strings.Contains(r.Key, ".kvd-") {
				return serve()
			}
			if err, fails := s.failures.Load(path.Base(r.Key)); fails {
				return origin.Answered(err.(error))
			}
			time.Sleep(uploadTime)
			return serve()
		})
		s.Bucket.Put("proj/data/old", []byte("sample"))
		s.CacheFixture = servertest.StartWritableWithConfig(t, nodes, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
			cfg.ArenaBytes = 256 << 20
		}).CacheFixture
		s.Ctx = t.Context()
		f(t, s)
	})
}

// writer opens proj/ for writing.
func (s *slowUploads) writer() *core.Client {
	cfg, _ := s.Grant("proj/")
	c := s.Open(cfg)
	s.T.Cleanup(func() { _ = c.Close() })
	return c
}

// reader opens proj/data/ with a token that may only read.
func (s *slowUploads) reader() *core.Client {
	grants := []admin.Grant{{Namespace: servertest.BucketURL + "proj/", Read: true}}
	token, _, err := s.Admin.CreateToken(s.Ctx, admin.TokenSpec{Name: "reader", Grants: grants})
	require.NoError(s.T, err)
	cfg := s.ClientConfig
	cfg.Token = token
	cfg.TokenFile = ""
	cfg.Namespace = servertest.BucketURL + "proj/data/"
	c := s.Open(cfg)
	s.T.Cleanup(func() { _ = c.Close() })
	return c
}

func TestRevisionHasAcknowledgedWrites(t *testing.T) {
	withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		for i := range 10 { // their uploads outlast CallTimeout
			s.Save(writer, fmt.Sprint("data/", i), "sample")
		}
		_, err := writer.Delete(s.Ctx, []byte("data/old"))
		require.NoError(t, err)
		_, err = writer.Put(s.Ctx, []byte("data/log"), []byte("line"), core.AsLog(true))
		require.NoError(t, err)

		log := captureLog(s.CacheFixture)
		began := time.Now()
		servertest.RequireNames(t, servertest.MustAt(t, s.reader(), ""), "", "0 1 2 3 4 5 6 7 8 9 log")
		require.Less(t, time.Since(began), 15*uploadTime, "the log's upload is not deferred")
		require.Equal(t, 1, log.Count("waiting for earlier writes"))
	})
}

func TestClientAboveABoundaryWaitsForUploads(t *testing.T) {
	withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		s.ClientConfig.MaxAge = time.Hour
		root := s.Dial(servertest.BucketURL)
		s.RequireFile(root, "proj/data/old", "sample")

		s.Save(writer, "data/old", "replaced")
		s.RequireFile(root, "proj/data/old", "replaced")
		s.Save(writer, "data/a", "sample")
		s.Save(writer, "data/b", "sample")
		for _, r := range root.GetMany(s.Ctx, core.Items([]byte("proj/data/a"), []byte("proj/data/b")), nil) {
			require.NoError(t, r.Err)
		}
		s.Save(writer, "new/a", "sample")
		servertest.RequireNames(t, root, "proj/new/", "proj/new/a")
		s.Save(writer, "new/b", "sample")
		servertest.RequireNames(t, servertest.MustAt(t, root, ""), "proj/new/", "proj/new/a proj/new/b")

		s.failures.Store("stuck", origin.ErrDenied)
		s.Save(writer, "data/stuck", "sample")
		_, err := root.Stat(s.Ctx, []byte("proj/data/stuck"))
		require.ErrorIs(t, err, kvd.ErrOriginDenied)
		s.RequireFile(root, "proj/data/a", "sample")

		ctx, cancel := context.WithTimeout(s.Ctx, time.Hour)
		defer cancel()
		time.AfterFunc(20*time.Second, s.failures.Clear)
		_, err = root.Stat(ctx, []byte("proj/data/stuck"))
		require.NoError(t, err, "a caller with a deadline, such as a mount, waits for the operator")
	})
}

// A copy that is left to the bucket needs its source until its turn comes, but the source's queue does not know that.
func TestCopyOutOfABoundarySurvivesItsSource(t *testing.T) {
	for name, boundaryIsFirst := range map[string]bool{"existing boundary": true, "new boundary": false} {
		t.Run(name, func(t *testing.T) {
			withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
				if boundaryIsFirst {
					s.Grant("proj/")
				}
				s.ClientConfig.Writable = true
				root := s.Dial(servertest.BucketURL)
				for i := range 4 {
					s.Save(root, fmt.Sprint("earlier/", i), "delays the copy")
				}
				_, err := root.Copy(s.Ctx, []byte("proj/data/old"), []byte("copy"))
				require.NoError(t, err)
				require.NoError(t, root.Close())

				s.Save(s.writer(), "data/old", "replaced")
				root = s.Dial(servertest.BucketURL)
				require.NoError(t, root.Flush(s.Ctx, nil, nil))
				s.RequireFile(root, "copy", "sample")
			})
		})
	}
}

func TestWarmShowsTheUploadsThatItWaitsFor(t *testing.T) {
	withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		reader := s.reader()
		s.Save(writer, "data/a", "sample")
		s.Save(writer, "data/b", "sample")
		shown := map[int64]bool{}
		progress := func(j kvd.Job) { shown[j.PendingUploads] = true }
		job, err := reader.Warm(s.Ctx, nil, kvd.WarmOptions{Progress: progress})
		require.NoError(t, err)
		require.EqualValues(t, 3, job.Objects)
		require.Equal(t, map[int64]bool{2: true, 1: true, 0: true}, shown)
	})
}

func TestRevisionIgnoresLaterAndUnrelatedWrites(t *testing.T) {
	withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		reader := s.reader()
		s.failures.Store("stuck", origin.ErrDenied)
		_, err := writer.Put(s.Ctx, []byte("logs/stuck"), []byte("line"), core.AsLog(true))
		require.NoError(t, err)
		s.Save(writer, "data/a", "sample")
		s.Save(writer, "data/b", "sample")
		time.AfterFunc(uploadTime/2, func() { s.Save(writer, "data/stuck", "later") })
		servertest.RequireNames(t, servertest.MustAt(t, reader, ""), "", "a b old")
	})
}

func TestRevisionFailsIfUploadsAreStuck(t *testing.T) {
	withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		reader := s.reader()
		stored := servertest.MustAt(t, reader, "").Revision()
		s.failures.Store("secret", origin.ErrDenied)
		s.failures.Store("sample", origin.ErrUnavailable)
		s.Save(writer, "private/secret", "precedes the sample")
		s.Save(writer, "data/sample", "sample")

		_, err := reader.At(s.Ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginDenied)
		require.ErrorContains(t, err, "private/secret")
		servertest.RequireNames(t, servertest.MustAt(t, reader, stored), "", "old")

		s.failures.Delete("secret")
		_, err = reader.At(s.Ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
		require.ErrorContains(t, err, "data/sample")

		ctx, cancel := context.WithTimeout(s.Ctx, time.Hour)
		defer cancel()
		time.AfterFunc(20*time.Second, func() { s.failures.Clear() })
		view, err := reader.At(ctx, "")
		require.NoError(t, err, "a caller with a deadline waits through an outage")
		servertest.RequireNames(t, view, "", "old sample")
	})
}

func TestRevisionOfAWrittenPrefixWithoutQuorum(t *testing.T) {
	withSlowUploads(t, 3, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		reader := s.reader()
		s.Save(writer, "data/a", "sample")
		stored := servertest.MustAt(t, reader, "").Revision()

		// An election is no reason to fall back to the stored revision.
		s.failures.Store("b", origin.ErrDenied)
		s.Save(writer, "data/b", "sample")
		leader := s.LeaderOf(writer.ShardOf([]byte("data/b")))
		s.StopNode(leader)
		_, err := reader.At(s.Ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginDenied)

		s.StopNode((leader + 1) % len(s.Nodes))
		require.Equal(t, stored, servertest.MustAt(t, reader, "").Revision())
		s.Bucket.Put("proj/data/c", []byte("sample"))
		_, err = reader.At(s.Ctx, "")
		require.ErrorIs(t, err, kvd.ErrUnavailable, "a new revision would lack b")
	})
}
