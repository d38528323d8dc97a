package checkpoint_test

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// largeFile is the size of a file that the origin copies by itself.
const largeFile = 2 << 20

func TestRenamedFileSurvivesItsSource(t *testing.T) {
	for name, hold := range map[string]func(*servertest.WritableFixture) (release func()){
		"the bucket refuses writes": (*servertest.WritableFixture).HoldUploads,
		"an earlier upload is blocked": func(w *servertest.WritableFixture) func() {
			blockUploads(w, w.Runs)
			return func() { require.NoError(w.T, w.Runs.Resolve(w.Ctx, []byte("taken"), core.Discard)) }
		},
	} {
		for _, size := range []int{10, largeFile} {
			for _, path := range []string{"ab", "abc"} {
				t.Run(fmt.Sprint(name, " ", size, " ", path), func(t *testing.T) {
					servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
						w.WriteFile("a", size)
						etag := w.Stat("a").ETag
						release := hold(w)
						for i := 1; i < len(path); i++ {
							renameKey(w, path[i-1:i], path[i:i+1])
						}
						last := path[len(path)-1:]
						w.WriteFile("a", 20)
						// The next leader knows only what is in the log.
						w.StopNode(w.LeaderOf(w.Runs.ShardOf([]byte("a"))))
						release()
						w.Flush()
						w.RequireValue("a", servertest.RandomValue(20))
						w.RequireValue(last, servertest.RandomValue(size))
						require.Equal(t, etag, w.Stat(last).ETag)
						for item, err := range w.Runs.List(w.Ctx, []byte(last), core.KeysOnly()) {
							require.NoError(t, err)
							require.Equal(t, etag, item.ETag)
						}
					})
				})
			}
		}
	}
}

func TestServerSideCopyDoesNotWaitForEarlierUploads(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		value := servertest.RandomValue(largeFile)
		w.bucket.Put("a", value)
		release := w.holdUploads()
		start := time.Now()
		_, err := w.job.Rename(w.ctx, []byte("a"), []byte("b"))
		require.NoError(w, err)
		assert.Less(w, time.Since(start), 12*roundTrip)
		backlog, err := w.job.Backlog(w.ctx)
		require.NoError(w, err)
		assert.EqualValues(w, 3, backlog.Changes, "the bytes were not sent")

		// Without its source, the file is readable only from the bucket, so a read waits for the upload.
		w.bucket.Put("a", []byte("theirs"))
		time.AfterFunc(time.Second, release)
		got, err := w.job.Get(w.ctx, []byte("b"))
		require.NoError(w, err)
		assert.True(w, bytes.Equal(value, got.Data))
		w.flush()
		assert.Equal(w, "theirs", string(w.bucket.Contents("a")))
	})
}

// countRequests counts the requests for the keys with a prefix, from now on.
func (w *waveFixture) countRequests(prefix string) *atomic.Int64 {
	var requests atomic.Int64
	w.route.Store(new(func(r s3test.Request) {
		if strings.HasPrefix(r.Key, prefix) {
			requests.Add(1)
		}
	}))
	return &requests
}

func TestCommandCopiesALargeFileInTheBucket(t *testing.T) {
	value := servertest.RandomValue(largeFile)
	for name, store := range map[string]func(*waveFixture){
		"only in the bucket": func(w *waveFixture) { w.bucket.Put("run-a/model", value) },
		"also in the cluster": func(w *waveFixture) {
			_, err := w.job.Put(w.ctx, []byte("run-a/model"), value)
			require.NoError(w, err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withWaves(t, func(w *waveFixture) {
				store(w)
				w.put("first")
				w.flush()
				source, err := w.job.Stat(w.ctx, []byte("run-a/model"))
				require.NoError(w, err)
				cfg := w.config
				cfg.Targets = []string{"run-b/model"}
				command, err := core.Dial(w.ctx, cfg)
				require.NoError(w, err)
				defer command.Close()
				var last atomic.Pointer[s3test.Request]
				w.route.Store(new(func(r s3test.Request) {
					assert.False(w, r.Op == s3test.OpPut && r.Key == "run-b/model", "the bytes were uploaded")
					if previous := last.Swap(&r); r.Op == s3test.OpComplete {
						assert.Equal(w, s3test.OpPutPart, previous.Op, "no inspection delays the completion")
					}
					if r.Op == s3test.OpCreateUpload {
						time.Sleep(time.Millisecond)
					}
				}))
				copied, err := command.Copy(w.ctx, []byte("run-a/model"), []byte("run-b/model"))
				require.NoError(w, err)
				require.NoError(w, command.FlushTarget(w.ctx, "run-b/model", time.Minute, nil))
				assert.Equal(w, source.ETag, copied.ETag)
				assert.True(w, bytes.Equal(value, w.bucket.Contents("run-b/model")))
			})
		})
	}
}

func TestCommandSendsNoPartsAndHoldsUpNoJob(t *testing.T) {
	for _, isWritten := range []bool{false, true} {
		servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
			a := dialWriter(w, "run-a/", true)
			b := dialWriter(w, "run-b/", true)
			value := servertest.RandomValue(largeFile)
			w.WriteFile("run-a/model", largeFile)
			if isWritten {
				_, err := a.Put(w.Ctx, []byte("model"), value)
				require.NoError(t, err)
				require.NoError(t, a.Flush(w.Ctx, nil, nil))
			}
			blockUploads(w, b)
			parts := w.Parts.Load()
			w.ClientConfig.Targets = []string{"run-b/model"}
			command := dialWriter(w, "", true)
			_, err := command.Copy(w.Ctx, []byte("run-a/model"), []byte("run-b/model"))
			require.NoError(t, err)
			time.Sleep(time.Second)

			_, err = a.Delete(w.Ctx, []byte("model"))
			require.NoError(t, err)
			ctx, cancel := context.WithTimeout(w.Ctx, 5*time.Second)
			defer cancel()
			require.NoError(t, a.Flush(ctx, nil, nil))
			require.NoError(t, b.Resolve(w.Ctx, []byte("taken"), core.Discard))
			w.Flush()
			w.RequireValue("run-b/model", value)
			require.Equal(t, parts, w.Parts.Load())
		})
	}
}

func TestCopyLooksItsSourceUpOnce(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("source")
		w.flush()
		time.Sleep(time.Second)
		requests := w.countRequests("source")
		_, err := w.job.Copy(w.ctx, []byte("source"), []byte("copy"))
		require.NoError(w, err)
		assert.EqualValues(w, 1, requests.Load())
	})
}

func TestOrderOfRecentUploadsTakesNoRequestForEachFile(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.putConcurrently("step/", 8)
		w.put("step/done")
		w.flush()
		requests := w.countRequests("step/")
		assert.Regexp(w, `^\d{8}\|done$`, w.waves("step/"))
		assert.EqualValues(w, 1, requests.Load())
	})
}

func TestWriteIDsOfANamespaceWithoutAQueue(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		bucket := &s3test.Memory{}
		bucket.Put("theirs", nil)
		store := bucket.Store("lab", nil)
		cfg := core.Config{Direct: &core.DirectConfig{Store: store, Changed: func(string) {}}}
		cfg.Namespace = servertest.BucketURL
		cfg.Writable = true
		direct, err := core.Dial(t.Context(), cfg)
		require.NoError(t, err)
		defer direct.Close()
		_, err = direct.Put(t.Context(), []byte("ours"), nil)
		require.NoError(t, err)

		w := servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
		})
		_, err = w.Admin.CreateNamespace(w.Ctx, admin.NamespaceSpec{Name: "lab", Origin: servertest.BucketURL})
		require.NoError(t, err)
		resp, err := kvdv1.NewWriteBackClient(w.Conns[0]).GetWriteIDs(
			servertest.WithToken(w.Ctx, servertest.RootToken),
			&kvdv1.GetWriteIDsRequest{
				NamespaceId: w.Nodes[0].Cluster.Namespaces.ByName("lab").GetId(),
				Keys:        [][]byte{[]byte("ours"), []byte("theirs")},
			})
		require.NoError(t, err)
		require.NotEmpty(t, resp.GetWriteIds()[0])
		require.Empty(t, resp.GetWriteIds()[1])
	})
}

func TestSeriesOfChangesTakesOneRoundTripForEach(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		const files = 10
		for i := range files {
			w.bucket.Put(fmt.Sprint("new/", i), []byte("replaced"))
			_, err := w.job.Put(w.ctx, fmt.Append(nil, "old/", i), []byte("renamed"))
			require.NoError(w, err)
		}
		w.flush()
		release := w.holdUploads()
		for i := range files {
			_, err := w.job.Rename(w.ctx, fmt.Append(nil, "old/", i), fmt.Append(nil, "new/", i))
			require.NoError(w, err)
		}
		start := time.Now()
		release()
		w.flush()
		const changes = 2 * files
		assert.Less(w, time.Since(start), (changes+4)*roundTrip)
	})
}
