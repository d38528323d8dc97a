package servertest

import (
	"bytes"
	"math/rand/v2"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// MustAt returns a client's view of a revision.
func MustAt(t *testing.T, c *core.Client, name string, opts ...core.ReadOption) *core.Client {
	t.Helper()
	view, err := c.At(t.Context(), name, opts...)
	require.NoError(t, err)
	return view
}

// NamesIn returns the keys under a prefix, separated by spaces.
func NamesIn(t *testing.T, c *core.Client, prefix string) (string, error) {
	var names []string
	for it, err := range c.List(t.Context(), []byte(prefix), core.KeysOnly()) {
		if err != nil {
			return "", err
		}
		names = append(names, string(it.Key))
	}
	return strings.Join(names, " "), nil
}

// RequireNames checks the result of [NamesIn].
func RequireNames(t *testing.T, c *core.Client, prefix, want string) {
	t.Helper()
	got, err := NamesIn(t, c, prefix)
	require.NoError(t, err)
	require.Equal(t, want, got)
}

// StartWait returns a channel that receives the result of a Wait.
func StartWait(t *testing.T, sdk *core.Client, key string, old uint64) <-chan uint64 {
	result := make(chan uint64, 1)
	go func() {
		version, err := sdk.Wait(t.Context(), []byte(key), old)
		assert.NoError(t, err)
		result <- version
	}()
	return result
}

// RandomRanges returns n ranges of a value, each of the given length.
func RandomRanges(rng *rand.Rand, key []byte, size, length, n int) []kvd.Range {
	ranges := make([]kvd.Range, n)
	for i := range ranges {
		ranges[i] = kvd.Range{Key: key, Offset: rng.Int64N(int64(size - length + 1)), Length: int64(length)}
	}
	return ranges
}

// CheckRanges reads ranges of one value into a buffer, and returns the client's counters for them.
func CheckRanges(t *testing.T, cl *core.Client, value []byte, ranges []kvd.Range) kvd.Stats {
	t.Helper()
	var want []byte
	for _, rg := range ranges {
		want = append(want, value[rg.Offset:][:rg.Length]...)
	}
	got := make([]byte, len(want))
	before := cl.Stats()
	for _, r := range cl.GetRanges(t.Context(), ranges, got) {
		require.NoError(t, r.Err)
	}
	require.True(t, bytes.Equal(want, got), "wrong data")
	return cl.Stats().Sub(before)
}

// StateLease is the default duration of a cluster's lease on its state in the bucket.
const StateLease = 15 * time.Second

// RequireFenced checks that a client can make no kind of change and cannot flush, but still reads
// the given key, which must exist.
func RequireFenced(t *testing.T, c *core.Client, existing string) {
	t.Helper()
	ctx := t.Context()
	key := []byte(existing)
	other := []byte("fenced")
	// A client finds a successor within the lease, which the first flush waits for.
	Within(t, 3*StateLease, "the flush is decided", func() bool { return !core.Retryable(c.Flush(ctx, nil, nil)) })
	errorOf := func(_ any, err error) error { return err }
	for name, err := range map[string]error{
		"flush":        c.Flush(ctx, nil, nil),
		"put":          errorOf(c.Put(ctx, other, nil)),
		"large put":    errorOf(c.Put(ctx, other, make([]byte, 2<<20))),
		"delete":       errorOf(c.Delete(ctx, key)),
		"append":       errorOf(c.Append(ctx, key, []byte("more"))),
		"copy":         errorOf(c.Copy(ctx, key, other)),
		"rename":       errorOf(c.Rename(ctx, key, other)),
		"multipart":    errorOf(c.CreateMultipart(ctx, other)),
		"many puts":    c.PutMany(ctx, []kvd.Entry{{Key: other}})[0].Err,
		"many deletes": c.DeleteMany(ctx, [][]byte{key})[0].Err,
	} {
		require.ErrorIs(t, err, kvd.ErrFenced, name)
		require.False(t, core.Retryable(err), name)
	}
	require.NoError(t, errorOf(c.Get(ctx, key)))
	require.ErrorIs(t, errorOf(c.Get(ctx, other)), kvd.ErrNotFound)
}

// RemedyURL returns the URL for which an error advises kvctl resolve with a flag.
func RemedyURL(t *testing.T, err error, flag string) string {
	t.Helper()
	command := regexp.MustCompile(`kvctl resolve '?([^\s']+)'? ` + flag)
	require.Error(t, err)
	require.Regexp(t, command, err.Error())
	return command.FindStringSubmatch(err.Error())[1]
}
