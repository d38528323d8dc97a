package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestKeyWithTheNameOfADirectory(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("put s3://b/run/done/0.tar zero")
		sh.run("put s3://b/run/1.tar one")
		for _, line := range []string{
			"mv s3://b/run/1.tar s3://b/run/done",
			"cp s3://b/run/1.tar s3://b/run/done",
			"put s3://b/run/done one",
			"-n s3://b/run mv 1.tar done",
			"-n s3://b/run put done one",
		} {
			err := sh.try(line).err
			require.Equal(t, exitUsage, exitCode(err), line)
			require.ErrorContains(t, err, "s3://b/run/done/ is a directory", line)
		}
		require.Equal(t, "one", sh.run("get s3://b/run/1.tar"))
		require.Equal(t, exitNotFound, exitCode(sh.try("get s3://b/run/done").err))
		sh.run("mv s3://b/run/1.tar s3://b/run/don")

		sh.run("put a/b one")
		sh.run("put a two") // the store has no directories
	})
}

func TestOverlappingPrefixesGetARemedyThatWorks(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("put step-1.tmp/model weights")
		err := sh.try("mv --prefix step-1.tmp step-1").err
		require.Equal(t, exitUsage, exitCode(err))
		require.ErrorContains(t, err, `write "step-1.tmp/" and "step-1/"`)
		sh.run("mv --prefix step-1.tmp/ step-1/")
		require.ErrorContains(t, sh.try("mv --prefix step-1 step-1/old").err, "overlap; go through a third prefix")
	})
}
