package write

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/sessiontest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m)
}

// runVirtual runs f as a subtest in its own synctest bubble.
func runVirtual(t *testing.T, name string, f func(t *testing.T)) {
	t.Run(name, func(t *testing.T) { testutil.Bubble(t, f) })
}

func ctxFor(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// fixture is a fake cluster with a connected Sender.
type fixture struct {
	*clienttest.Cluster
	c *Sender
}

type noLocations struct{}

func (noLocations) NoteLocation(*session.Shard, layout.KeyHash, *session.Node, *kvdv1.Location, uint64) {
}

// start creates a cluster and a Sender. edit, if not nil, adjusts the connection's Config.
func start(t testing.TB, o clienttest.Options, edit func(*session.Config)) *fixture {
	fake := clienttest.NewCluster(t, o)
	cfg := sessiontest.Config(fake, &clienttest.Net{Cluster: fake, Transport: "fake"})
	if edit != nil {
		edit(&cfg)
	}
	cluster := sessiontest.Dial(t, cfg)
	sessiontest.AwaitSessions(t, cluster, fake)
	return &fixture{Cluster: fake, c: NewSender(cluster, NewWindow(machine.Size{}), noLocations{})}
}

// put writes a value with at most one precondition, and fails unless the write is applied.
func (f *fixture) put(ctx context.Context, key, value []byte, condition ...*kvdv1.Precondition) (uint64, error) {
	req := &kvdv1.PutRequest{NamespaceId: 1, Key: key, Value: value}
	if len(condition) > 0 {
		req.Precondition = condition[0]
	}
	resp, err := f.c.Put(ctx, req, false)
	if err == nil && resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		err = fmt.Errorf("outcome %v", resp.GetOutcome())
	}
	return resp.GetVersion(), err
}

func (f *fixture) want(t testing.TB, key, value string) {
	t.Helper()
	f.Locked(func() { require.Equal(t, value, string(f.Data[key].Value)) })
}

func (f *fixture) onPutDo(do func(n *clienttest.Node, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error)) {
	f.Locked(func() { f.OnPut = do })
}

// A write whose response is lost is retried with the same writer ID and sequence number, and
// applied once.
func TestWriteResponseLost(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		lost := 0
		var stamps []string
		f.Locked(func() {
			f.AfterPut = func(_ *clienttest.Node, req *kvdv1.PutRequest) error {
				stamps = append(stamps, req.GetWriter().String())
				if lost++; lost == 1 {
					return status.Error(codes.Unavailable, "transport is closing")
				}
				return nil
			}
		})
		v, err := f.put(ctxFor(t, time.Minute), []byte("a"), []byte("1"), &kvdv1.Precondition{IfAbsent: true})
		require.NoError(t, err, "the retry must not conflict with the first attempt")
		require.Len(t, stamps, 2)
		require.Equal(t, stamps[0], stamps[1])
		f.Locked(func() { require.Equal(t, v, f.Data["a"].Version, "applied once") })
		var stats kvd.Stats
		f.c.AddStats(&stats)
		require.EqualValues(t, 1, stats.WriteRetries)
	})
}

func TestWriteOutcomes(t *testing.T) {
	outcomeUnknown := clienttest.FailWith(codes.Unknown, &kvdv1.ErrorDetail{
		Reason: kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN,
	})
	notReady := clienttest.FailWith(codes.Unavailable, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY})
	expired := &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED}
	for _, c := range []struct {
		name    string
		respond func(try int) (*kvdv1.WriteResponse, error) // returns nil, nil to apply the write
		err     error                                       // expected error
		tries   int                                         // expected attempts, or zero to skip the check
		not     error
	}{
		{name: "unknown forever", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, outcomeUnknown
		}, err: kvd.ErrOutcomeUnknown, not: kvd.ErrUnavailable},
		{name: "unknown, then applied", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return nil, outcomeUnknown
			}
			return nil, nil
		}},
		{name: "not ready forever", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, notReady
		}, err: kvd.ErrUnavailable, not: kvd.ErrOutcomeUnknown},
		{name: "lost forever", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, status.Error(codes.Unavailable, "transport is closing")
		}, err: kvd.ErrOutcomeUnknown, not: kvd.ErrUnavailable},
		{name: "writer expired on first attempt", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return expired, nil
			}
			return nil, nil
		}},
		{name: "writer expired on a retry", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return nil, outcomeUnknown
			}
			return expired, nil
		}, err: kvd.ErrOutcomeUnknown, tries: 2},
		{name: "exhausted", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, clienttest.FailWith(codes.ResourceExhausted, &kvdv1.ErrorDetail{
				Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED,
			})
		}, err: kvd.ErrExhausted, not: kvd.ErrOutcomeUnknown},
		{name: "backpressure", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 3 {
				return nil, nil
			}
			return nil, clienttest.FailWith(codes.ResourceExhausted,
				&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED, RetryAfterMs: 50})
		}, tries: 3},
		{name: "exhausted after an ambiguous attempt", respond: func(try int) (*kvdv1.WriteResponse, error) {
			if try == 1 {
				return nil, outcomeUnknown
			}
			return nil, clienttest.FailWith(codes.ResourceExhausted, &kvdv1.ErrorDetail{
				Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED,
			})
		}, err: kvd.ErrOutcomeUnknown},
		{name: "read only", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, clienttest.FailWith(codes.Unavailable, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_READ_ONLY})
		}, err: kvd.ErrReadOnly},
		{name: "denied", respond: func(int) (*kvdv1.WriteResponse, error) {
			return nil, clienttest.FailWith(codes.PermissionDenied, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_DENIED})
		}, err: kvd.ErrDenied},
	} {
		runVirtual(t, c.name, func(t *testing.T) {
			f := start(t, clienttest.Options{}, nil)
			try := 0
			f.onPutDo(func(*clienttest.Node, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
				try++
				return c.respond(try)
			})
			_, err := f.put(ctxFor(t, time.Second), []byte("a"), []byte("1"))
			if c.tries > 0 {
				f.Locked(func() { require.Equal(t, c.tries, try) })
			}
			if c.err == nil {
				require.NoError(t, err)
				f.want(t, "a", "1")
				return
			}
			require.ErrorIs(t, err, c.err)
			if c.not != nil {
				require.NotErrorIs(t, err, c.not)
			}
			require.NotContains(t, err.Error(), "\n")
		})
	}
}

// Writes follow leader changes, whether the old leader redirects them or is dead.
func TestFollowsLeader(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		ctx := ctxFor(t, time.Minute)
		_, err := f.put(ctx, []byte("a"), []byte("1"))
		require.NoError(t, err)
		f.Locked(func() { f.Elect(1, 2, 6) })
		_, err = f.put(ctx, []byte("a"), []byte("2"))
		require.NoError(t, err)
		f.want(t, "a", "2")
		f.Nodes[1].Kill()
		f.Locked(func() { f.Elect(1, 3, 7) })
		_, err = f.put(ctx, []byte("a"), []byte("3"))
		require.NoError(t, err)
		f.want(t, "a", "3")
	})
}

// A write waits for a leader with a full disk to be replaced, but not for long.
func TestFullLeader(t *testing.T) {
	const never = time.Hour
	for _, c := range []struct {
		name               string
		retryAfterMs       uint32
		handover, deadline time.Duration
		took               time.Duration
		err                error
	}{
		{
			name:         "replaced",
			retryAfterMs: 1000,
			handover:     2500 * time.Millisecond,
			deadline:     time.Minute,
			took:         3 * time.Second,
		},
		{
			name:         "not replaced",
			retryAfterMs: 1000,
			handover:     never,
			deadline:     time.Minute,
			took:         10 * time.Second,
			err:          kvd.ErrReadOnly,
		},
		{
			name:         "short deadline",
			retryAfterMs: 1000,
			handover:     never,
			deadline:     1500 * time.Millisecond,
			took:         1500 * time.Millisecond,
			err:          kvd.ErrReadOnly,
		},
		{name: "only replica", retryAfterMs: 0, handover: never, deadline: time.Minute, took: 0, err: kvd.ErrReadOnly},
	} {
		runVirtual(t, c.name, func(t *testing.T) {
			f := start(t, clienttest.Options{}, nil)
			f.onPutDo(func(*clienttest.Node, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
				return nil, clienttest.FailWith(codes.ResourceExhausted,
					&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_READ_ONLY, RetryAfterMs: c.retryAfterMs})
			})
			handover := time.AfterFunc(c.handover, func() {
				f.Locked(func() {
					f.OnPut = nil
					f.Elect(1, 2, 6)
				})
			})
			defer handover.Stop()
			began := time.Now()
			_, err := f.put(ctxFor(t, c.deadline), []byte("a"), []byte("1"))
			require.ErrorIs(t, err, c.err)
			require.InDelta(t, c.took.Seconds(), time.Since(began).Seconds(), 0.6)
		})
	}
}

// A batch waits for a full leader once, not once per write.
func TestBatchSkipsFullShard(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		writes := 0
		results := f.c.WriteMany(t.Context(), &List{
			Entries: []kvd.Entry{{Key: []byte("a")}, {Key: []byte("a")}},
			Write: func(int) (uint64, error) {
				writes++
				return 0, kvd.ErrReadOnly
			},
		})
		require.Equal(t, 1, writes)
		require.ErrorIs(t, results[1].Err, kvd.ErrReadOnly)
	})
}

// Canceling an in-flight write makes its outcome unknown.
func TestCanceledWrite(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		arrived := make(chan struct{})
		release := make(chan struct{})
		f.onPutDo(func(n *clienttest.Node, _ *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
			n.Cluster.Mu.Unlock()
			close(arrived)
			<-release
			n.Cluster.Mu.Lock()
			return nil, nil
		})
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() {
			_, err := f.put(ctx, []byte("a"), []byte("1"))
			done <- err
		}()
		<-arrived
		cancel()
		err := <-done
		close(release)
		require.ErrorIs(t, err, kvd.ErrOutcomeUnknown)
		require.ErrorIs(t, err, context.Canceled)
	})
}

// A write keeps trying to register a writer ID until the caller's deadline, even if that is later
// than CallTimeout.
func TestWriterRegistrationDeadline(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, func(c *session.Config) { c.CallTimeout = 200 * time.Millisecond })
		f.Locked(func() { f.Elect(1, 99, 6) }) // node 99 does not exist, so there is no leader
		elected := time.AfterFunc(time.Second, func() { f.Locked(func() { f.Elect(1, 2, 7) }) })
		defer elected.Stop()
		_, err := f.put(ctxFor(t, 20*time.Second), []byte("a"), []byte("1"))
		require.NoError(t, err)
	})
}

// script installs the given handler for every write stream.
func (f *fixture) script(serve func(n *clienttest.Node, stream *writetest.Server) error) {
	f.Locked(func() { f.OnStream = serve })
}

// first installs the given handler for the next write stream only.
func (f *fixture) first(serve func(n *clienttest.Node, stream *writetest.Server) error) {
	served := false
	f.script(func(n *clienttest.Node, stream *writetest.Server) error {
		n.Cluster.Mu.Lock()
		again := served
		served = true
		n.Cluster.Mu.Unlock()
		if again {
			return n.ServeWrites(stream)
		}
		return serve(n, stream)
	})
}

// leaderRemote returns the connection to the leader of shard 1.
func (f *fixture) leaderRemote(t testing.TB) *conn.Remote {
	r, err := f.c.cluster.Members.All()[0].Remote()
	require.NoError(t, err)
	return r
}

func putFrame(key string, value []byte) *kvdv1.WriteFrame {
	return &kvdv1.WriteFrame{
		Op: &kvdv1.WriteFrame_Put{Put: &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: value}},
	}
}

// Concurrent writes share one stream and receive their own results in any order.
func TestWriteResultsOutOfOrder(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		const n = 5
		f.script(func(node *clienttest.Node, stream *writetest.Server) error {
			if err := stream.SendHeader(nil); err != nil {
				return err
			}
			var frames []*kvdv1.WriteFrame
			for range n {
				frame, err := stream.Recv()
				if err != nil {
					return err
				}
				if ms := frame.GetTimeoutMs(); ms == 0 || ms > 2000 {
					t.Errorf("frame timeout = %d ms, want at most ConnectTimeout", ms)
				}
				frames = append(frames, frame)
			}
			for i := range frames {
				if err := stream.Send(node.Frame(frames[n-1-i])); err != nil {
					return err
				}
			}
			_, err := stream.Recv()
			return err
		})
		ctx := ctxFor(t, time.Minute)
		var wg sync.WaitGroup
		versions := make([]uint64, n)
		for i := range n {
			wg.Go(func() {
				v, err := f.put(ctx, fmt.Appendf(nil, "key %d", i), fmt.Appendf(nil, "value %d", i))
				if err != nil {
					t.Error(err)
				}
				versions[i] = v
			})
		}
		wg.Wait()
		f.Locked(func() {
			require.Equal(t, 1, f.Streams)
			for i, v := range versions {
				require.Equal(t, v, f.Data[fmt.Sprint("key ", i)].Version)
			}
		})
	})
}

// The way a stream ends determines whether its pending writes may have been applied.
func TestBrokenStream(t *testing.T) {
	notReady := clienttest.FailWith(codes.Unavailable, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_READY})
	for _, c := range []struct {
		name      string
		refuse    bool // end the stream before accepting it
		apply     bool // apply the frame but send no result
		end       error
		ambiguous bool
		class     error
	}{
		{
			name:      "connection lost after apply",
			apply:     true,
			end:       status.Error(codes.Unavailable, "transport is closing"),
			ambiguous: true,
			class:     kvd.ErrUnavailable,
		},
		{
			name:      "connection lost before apply",
			end:       status.Error(codes.Unavailable, "transport is closing"),
			ambiguous: true,
			class:     kvd.ErrUnavailable,
		},
		{name: "closed without an error", end: nil, ambiguous: true, class: kvd.ErrUnavailable},
		{name: "graceful shutdown", end: notReady, class: kvd.ErrUnavailable},
		{name: "refused: denied", refuse: true, end: status.Error(codes.PermissionDenied, "no"), class: kvd.ErrDenied},
		{name: "refused: not ready", refuse: true, end: notReady, class: kvd.ErrUnavailable},
		{name: "refused by a proxy", refuse: true, end: status.Error(codes.Unavailable, "proxy"), class: kvd.ErrUnavailable},
		// These errors end an accepted stream, so they may concern a different frame.
		{
			name:      "another frame was malformed",
			end:       status.Error(codes.InvalidArgument, "id 0"),
			ambiguous: true,
			class:     kvd.ErrUnavailable,
		},
		{
			name:      "another frame was too large",
			end:       status.Error(codes.ResourceExhausted, "large"),
			ambiguous: true,
			class:     kvd.ErrUnavailable,
		},
		{
			name:      "unimplemented after accepting",
			apply:     true,
			end:       status.Error(codes.Unimplemented, "?"),
			ambiguous: true,
			class:     kvd.ErrUnavailable,
		},
	} {
		runVirtual(t, c.name, func(t *testing.T) {
			f := start(t, clienttest.Options{}, nil)
			serve := func(n *clienttest.Node, stream *writetest.Server) error {
				if c.refuse {
					return c.end
				}
				if err := stream.SendHeader(nil); err != nil {
					return err
				}
				frame, err := stream.Recv()
				if err != nil {
					return err
				}
				if c.apply {
					n.Frame(frame)
				}
				return c.end
			}
			f.script(serve)
			r := f.leaderRemote(t)
			_, err := f.c.streams.Write(ctxFor(t, time.Minute), r, putFrame("a", nil))
			require.ErrorIs(t, err, c.class)
			require.Equal(t, c.ambiguous, conn.MayHaveApplied(err), "%v", err)
			require.NotContains(t, err.Error(), "\n")

			// Put retries with deduplication, so it succeeds and is applied once.
			if c.class == kvd.ErrDenied {
				return
			}
			f.first(serve)
			before := uint64(0)
			f.Locked(func() { before = f.Index[1] })
			v, err := f.put(ctxFor(t, time.Minute), []byte("b"), []byte("1"), &kvdv1.Precondition{IfAbsent: true})
			require.NoError(t, err)
			f.Locked(func() { require.Equal(t, before+1, f.Index[1], "applied once") })
			require.Equal(t, before+1, v)
		})
	}
}

func TestCloseWhileWaiting(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		read := make(chan struct{})
		f.script(func(_ *clienttest.Node, stream *writetest.Server) error {
			if err := stream.SendHeader(nil); err != nil {
				return err
			}
			if _, err := stream.Recv(); err != nil {
				return err
			}
			close(read)
			<-stream.Context().Done()
			return stream.Context().Err()
		})
		done := make(chan error, 1)
		go func() {
			_, err := f.put(ctxFor(t, time.Minute), []byte("a"), nil)
			done <- err
		}()
		<-read
		require.NoError(t, f.c.cluster.Close())
		err := <-done
		require.ErrorIs(t, err, kvd.ErrOutcomeUnknown, "the write was already sent")
		_, err = f.put(ctxFor(t, time.Second), []byte("a"), nil)
		require.ErrorIs(t, err, kvd.ErrClosed)
	})
}

// Each write is conditional on the previous one, so a lost or duplicated write causes a conflict.
func TestWritersOnBreakingStreams(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 2}, nil)
		f.script(func(n *clienttest.Node, stream *writetest.Server) error {
			if err := stream.SendHeader(nil); err != nil {
				return err
			}
			var writes sync.WaitGroup
			defer writes.Wait()
			var sending sync.Mutex
			lost := false
			for range 100 {
				frame, err := stream.Recv()
				if err != nil {
					return err
				}
				writes.Go(func() {
					r := n.Frame(frame)
					sending.Lock()
					defer sending.Unlock()
					if !lost {
						_ = stream.Send(r) // the client may be gone
					}
				})
			}
			sending.Lock()
			lost = true // in-flight writes are applied but get no result
			sending.Unlock()
			return status.Error(codes.Unavailable, "transport is closing")
		})
		ctx := ctxFor(t, 60*time.Second)
		var wg sync.WaitGroup
		for w := range 64 {
			wg.Go(func() {
				key := fmt.Appendf(nil, "key %d", w)
				value := []byte(strings.Repeat("v", 1+w*8))
				if w == 0 {
					value = make([]byte, 100<<10)
				}
				v, err := f.put(ctx, key, value, &kvdv1.Precondition{IfAbsent: true})
				for i := 0; i < 20 && err == nil; i++ {
					v, err = f.put(ctx, key, value, &kvdv1.Precondition{IfVersion: v})
				}
				if err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		f.Locked(func() {
			require.Greater(t, f.Streams, 3)
			require.EqualValues(t, 2*10+64*21, f.Index[1]+f.Index[2], "each write must be applied exactly once")
		})
	})
}

func TestWriteTimeoutIsAmbiguous(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		f.script(func(_ *clienttest.Node, stream *writetest.Server) error {
			if err := stream.SendHeader(nil); err != nil {
				return err
			}
			<-stream.Context().Done()
			return stream.Context().Err()
		})
		_, err := f.put(ctxFor(t, time.Second), []byte("a"), nil)
		require.ErrorIs(t, err, kvd.ErrOutcomeUnknown)
	})
}
