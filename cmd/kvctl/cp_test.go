package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestCopyExpiresWithItsSource(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("put a/k v --ttl 5s")
		sh.run("put b/k v") // differs only in its expiry time
		sh.run("cp a/k copy")
		sh.run("cp a/k longer --ttl 1h")
		sh.run("cp --prefix a/ b/")
		require.Contains(t, sh.run("cp --prefix a/ b/ --if-absent"), "1 unchanged")
		time.Sleep(6 * time.Second)
		require.ErrorIs(t, sh.try("get copy").err, kvd.ErrNotFound)
		require.ErrorIs(t, sh.try("get b/k").err, kvd.ErrNotFound)
		require.Equal(t, "v", sh.run("get longer"))
	})
}
