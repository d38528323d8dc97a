package origin

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckKey(t *testing.T) {
	for _, key := range []string{"a", "a/b.c", ".a", "a..b/ü +%2e", `a\b`} {
		require.NoError(t, CheckKey(key))
	}
	for _, key := range []string{
		"", ".", "..", "/a", "a/", "a//b", "a/./b", "a/../b", `..\a`, "a\x00", "\xff", strings.Repeat("a", 1<<16),
	} {
		require.ErrorIs(t, CheckKey(key), ErrInvalidKey, "%q", key)
	}
}
