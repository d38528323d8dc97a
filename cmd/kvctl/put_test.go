package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPutRefusesAPathAsItsValue(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	require.NoError(t, os.WriteFile("big", []byte("contents"), 0o600))
	require.NoError(t, os.Mkdir("test", 0o700))
	withShell(t, func(t *testing.T, sh shell) {
		for _, value := range []string{"./big", "big", dir + "/big", "./mistyped", "/mistyped", "test/", os.DevNull} {
			require.ErrorContains(t, sh.try("put s3://b/k "+value).err, "--file "+value)
			sh.run("put k -- " + value)
			require.Equal(t, value, sh.run("get k"))
		}
		for _, value := range []string{"test", "runs/step-100"} {
			sh.run("put k " + value)
		}
	})
}

func TestPutReadsAPipe(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		require.NoError(t, sh.pipe("hello\n", "put k").err)
		require.ErrorIs(t, sh.pipe("", "put k").err, errMissingValue)
		require.Equal(t, "hello\n", sh.run("get k"))
		require.NoError(t, sh.pipe("", "put k -").err)
		require.Empty(t, sh.run("get k"))
	})
}
