package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestURLInPlaceOfALocalFile(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		for _, command := range []string{"backup", "restore", "get s3://b/data/a --file"} {
			for _, url := range []string{"s3://b/kvd.kvdbak", "s3:/b/kvd.kvdbak", "file:///backups/kvd.kvdbak"} {
				err := sh.try(command + " " + url).err
				require.Equal(t, exitUsage, exitCode(err), "%s %s", command, url)
				require.ErrorContains(t, err, "name a local file", "%s %s", command, url)
			}
		}
	})
}
