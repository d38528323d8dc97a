package server

import (
	"context"
	"fmt"
	"path"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/s3test"
)

// uploadTime is how long each upload of a slowUploads takes.
const uploadTime = time.Second

// slowUploads is a cluster whose bucket takes uploadTime for each file under proj/, or fails it.
type slowUploads struct {
	*sharedCluster
	failures sync.Map // errors, by the last element of a key
}

func withSlowUploads(t *testing.T, nodes int, f func(*testing.T, *slowUploads)) {
	virtual(t, func(t *testing.T) {
		virtualNet.BufferBytes = 8 << 10 // There are many short connections.
		s := &slowUploads{sharedCluster: &sharedCluster{bucket: &s3test.Memory{}}}
		store := s.bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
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
		s.bucket.Put("proj/data/old", []byte("sample"))
		s.cacheFixture = startWritable(t, nodes, 0, func(cfg *Config) {
			cfg.Stores = append(cfg.Stores, store)
			cfg.ArenaBytes = 256 << 20
		}).cacheFixture
		s.ctx = t.Context()
		f(t, s)
	})
}

// writer opens proj/ for writing.
func (s *slowUploads) writer() *core.Client {
	cfg, _ := s.grant("proj/")
	c := s.open(cfg)
	s.t.Cleanup(func() { _ = c.Close() })
	return c
}

// reader opens proj/data/ with a token that may only read a directory.
func (s *slowUploads) reader(granted string) *core.Client {
	grants := []admin.Grant{{Namespace: labURL + granted, Read: true}}
	token, _, err := s.admin.CreateToken(s.ctx, admin.TokenSpec{Name: "reader", Grants: grants})
	require.NoError(s.t, err)
	cfg := s.cfg
	cfg.Token = token
	cfg.TokenFile = ""
	cfg.Namespace = labURL + "proj/data/"
	c := s.open(cfg)
	s.t.Cleanup(func() { _ = c.Close() })
	return c
}

// underEachGrant runs f for a reader whose grant is the writer's, a narrower one and a wider one.
func underEachGrant(t *testing.T, f func(t *testing.T, s *slowUploads, granted string)) {
	for name, granted := range map[string]string{"same": "proj/", "narrower": "proj/data/", "wider": ""} {
		t.Run(name, func(t *testing.T) {
			withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) { f(t, s, granted) })
		})
	}
}

func TestRevisionHasAcknowledgedWrites(t *testing.T) {
	underEachGrant(t, func(t *testing.T, s *slowUploads, granted string) {
		writer := s.writer()
		for i := range 10 { // their uploads outlast CallTimeout
			s.save(writer, fmt.Sprint("data/", i), "sample")
		}
		_, err := writer.Delete(s.ctx, []byte("data/old"))
		require.NoError(t, err)
		_, err = writer.Put(s.ctx, []byte("data/log"), []byte("line"), core.AsLog(true))
		require.NoError(t, err)

		log := s.captureLog()
		began := time.Now()
		requireNames(t, mustAt(t, s.reader(granted), ""), "", "0 1 2 3 4 5 6 7 8 9 log")
		require.Less(t, time.Since(began), 15*uploadTime, "the log's upload is not deferred")
		require.Equal(t, 1, log.count("waiting for earlier writes"))
	})
}

func TestWarmShowsTheUploadsThatItWaitsFor(t *testing.T) {
	withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		reader := s.reader("proj/data/")
		s.save(writer, "data/a", "sample")
		s.save(writer, "data/b", "sample")
		shown := map[int64]bool{}
		progress := func(j kvd.Job) { shown[j.PendingUploads] = true }
		job, err := reader.Warm(s.ctx, nil, kvd.WarmOptions{Progress: progress})
		require.NoError(t, err)
		require.EqualValues(t, 3, job.Objects)
		require.Equal(t, map[int64]bool{2: true, 1: true, 0: true}, shown)
	})
}

func TestRevisionIgnoresLaterAndUnrelatedWrites(t *testing.T) {
	underEachGrant(t, func(t *testing.T, s *slowUploads, granted string) {
		writer := s.writer()
		reader := s.reader(granted)
		s.failures.Store("stuck", origin.ErrDenied)
		_, err := writer.Put(s.ctx, []byte("logs/stuck"), []byte("line"), core.AsLog(true))
		require.NoError(t, err)
		s.save(writer, "data/a", "sample")
		s.save(writer, "data/b", "sample")
		time.AfterFunc(uploadTime/2, func() { s.save(writer, "data/stuck", "later") })
		requireNames(t, mustAt(t, reader, ""), "", "a b old")
	})
}

func TestRevisionFailsIfUploadsAreStuck(t *testing.T) {
	underEachGrant(t, func(t *testing.T, s *slowUploads, granted string) {
		writer := s.writer()
		reader := s.reader(granted)
		stored := mustAt(t, reader, "").Revision()
		s.failures.Store("secret", origin.ErrDenied)
		s.failures.Store("sample", origin.ErrUnavailable)
		s.save(writer, "private/secret", "precedes the sample")
		s.save(writer, "data/sample", "sample")

		_, err := reader.At(s.ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginDenied)
		mayRead := granted != "proj/data/"
		require.Equal(t, mayRead, strings.Contains(err.Error(), "private/secret"), err)
		requireNames(t, mustAt(t, reader, stored), "", "old")

		s.failures.Delete("secret")
		_, err = reader.At(s.ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginUnavailable)
		require.ErrorContains(t, err, "data/sample")

		ctx, cancel := context.WithTimeout(s.ctx, time.Hour)
		defer cancel()
		time.AfterFunc(20*time.Second, func() { s.failures.Clear() })
		view, err := reader.At(ctx, "")
		require.NoError(t, err, "a caller with a deadline waits through an outage")
		requireNames(t, view, "", "old sample")
	})
}

func TestRevisionOfAWrittenPrefixWithoutQuorum(t *testing.T) {
	withSlowUploads(t, 3, func(t *testing.T, s *slowUploads) {
		writer := s.writer()
		reader := s.reader("proj/data/")
		s.save(writer, "data/a", "sample")
		stored := mustAt(t, reader, "").Revision()

		// An election is no reason to fall back to the stored revision.
		s.failures.Store("b", origin.ErrDenied)
		s.save(writer, "data/b", "sample")
		leader := s.leaderOf(writer.ShardOf([]byte("data/b")))
		s.stopNode(leader)
		_, err := reader.At(s.ctx, "")
		require.ErrorIs(t, err, kvd.ErrOriginDenied)

		s.stopNode((leader + 1) % len(s.nodes))
		require.Equal(t, stored, mustAt(t, reader, "").Revision())
		s.bucket.Put("proj/data/c", []byte("sample"))
		_, err = reader.At(s.ctx, "")
		require.ErrorIs(t, err, kvd.ErrUnavailable, "a new revision would lack b")
	})
}
