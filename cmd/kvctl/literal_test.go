package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAmbiguousPrefixesChangeNothing(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		const in = "-n s3://b/run "
		keys := func() []string { return strings.Fields(sh.run(in + "ls")) }
		refused := func(args, remedy string) {
			t.Helper()
			before := keys()
			err := sh.try(in + args).err
			require.Equal(t, exitUsage, exitCode(err), args)
			require.ErrorContains(t, err, `write "`+remedy+`" for the directory, or pass --literal`, args)
			require.Equal(t, before, keys(), args)
		}
		sh.run(in + "put step-100/model v")
		sh.run(in + "put step-1000/model v")

		refused("del --prefix step-100", "step-100/")
		refused("mv --prefix step-100 best", "step-100/")
		refused("cp --prefix step-100 best", "step-100/")
		refused("mv --prefix step-100/ best", "best/")
		refused("mv --prefix step-1000 best/", "step-1000/")

		sh.run(in + "mv --prefix step-100/ best/")
		refused("del --prefix step-100", "step-100/") // as in a retry, now that the directory is gone

		sh.run(in + "cp --prefix step-1000 last")
		sh.run(in + "cp --prefix step- old- ")
		sh.run(in + "mv --prefix old-1 new-2 --literal")
		require.Contains(t, sh.run(in+"del --prefix step-100 --literal"), "deleted 1 key")
		require.Contains(t, sh.run(in+"del --prefix best"), "deleted 1 key")
		require.Equal(t, "v", sh.run(in+"get last/model"))
		require.Equal(t, "v", sh.run(in+"get new-2000/model"))
	})
}

func TestPrefixesAreLiteralWithoutAnOrigin(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		sh.run("put step-100/model v")
		sh.run("put step-1000/model v")
		require.Contains(t, sh.run("del --prefix step-100"), "deleted 2 keys")
	})
}
