package servertest

import (
	"bytes"
	"context"
	"encoding/binary"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// OneOf returns a random choice.
func OneOf[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

// Context returns a context that ends after a minute, or with the test.
func Context(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// Within is like [testutil.Eventually], but gives up after d.
func Within(t testing.TB, d time.Duration, what string, f func() bool) {
	t.Helper()
	require.Eventually(t, f, d, 20*time.Millisecond, what)
}

// RequireReason asserts that err has the given reason and the matching gRPC code.
func RequireReason(t testing.TB, err error, want kvdv1.ErrorDetail_Reason, what ...any) *kvdv1.ErrorDetail {
	t.Helper()
	require.Error(t, err, what...)
	require.Equal(t, want, rpcerr.ReasonOf(err), "%v: %v", what, err)
	require.Equal(t, rpcerr.Code(want), status.Code(err), "%v: %v", what, err)
	return rpcerr.DetailOf(err)
}

// RequireInvalidArgument checks that an RPC was rejected because of an invalid argument.
func RequireInvalidArgument(t testing.TB, err error) {
	t.Helper()
	RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
}

// RequireResident checks that the arena has the stored version of key, and returns its value.
func RequireResident(t *testing.T, r *replica.Replica, key string) string {
	v, ok, err := r.Store.Get(1, []byte(key))
	require.NoError(t, err)
	require.True(t, ok)
	loc, resident := r.Space(1).Lookup([]byte(key))
	require.True(t, resident)
	require.Equal(t, v.Version, loc.Version)
	return string(v.Data)
}

// RandomValue returns pseudorandom bytes. The same size always yields the same bytes.
func RandomValue(size int) []byte {
	// The tests generate gigabytes, for which this is several times faster than ChaCha8.
	random := rand.NewPCG(uint64(uint16(size)), 0)
	b := make([]byte, size+8)
	for i := 0; i < size; i += 8 {
		binary.LittleEndian.PutUint64(b[i:], random.Uint64())
	}
	return b[:size:size]
}

// A LogBuffer collects the output of a logger. It is safe for concurrent use.
type LogBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

// Write implements io.Writer.
func (s *LogBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}

// String returns the output so far.
func (s *LogBuffer) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String()
}

// Count returns how often the output contains text.
func (s *LogBuffer) Count(text string) int { return strings.Count(s.String(), text) }
