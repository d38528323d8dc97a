package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDelInAnImmutableNamespace(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("namespace create fixed --immutable")
		version := sh.run("-n fixed put k v")
		for _, args := range []string{"k", "k --if-version " + version, "--prefix k", "--all"} {
			err := sh.try("-n fixed del " + args).err
			require.ErrorContains(t, err, "cannot be changed or deleted", args)
			require.Equal(t, exitConflict, exitCode(err), args)
		}
	})
}
