package index

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/test/framework/fixtures"
)

// fixtureEntries fill several blocks.
var fixtureEntries = oddDataset(300)

// Checkpoints and scripts hold IDs, and ranks with different builds compare them.
func TestRevisionIDsNeverChange(t *testing.T) {
	var ids []string
	for _, prefix := range []string{"", "train/", "train/n0144", "none/"} {
		ids = append(ids, revisionOf(t, fixtureEntries, "", prefix).ID)
	}
	require.Equal(t, []string{"993300dcda22eab1", "a3b8fd8a34071a4a", "e92c6b18da680b20", "29bafa19af811de5"}, ids)
}

func TestIndexFixtures(t *testing.T) {
	fixtures.Index.Add(func(path string) { require.NoError(t, os.WriteFile(path, encode(t, fixtureEntries), 0o644)) })
	fixtures.Index.Each(t, func(t *testing.T, path string) {
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		r, err := viewOf(fileOf(data)).Revision(t.Context(), testBase, "")
		require.NoError(t, err)
		require.Equal(t, saveRevision(t, revisionOf(t, fixtureEntries, "", "")), saveRevision(t, r))
	})
}

func TestRevisionFileFixtures(t *testing.T) {
	fixtures.RevisionFile.Add(func(path string) {
		require.NoError(t, os.WriteFile(path, saveRevision(t, revisionOf(t, fixtureEntries, "", "")), 0o644))
	})
	fixtures.RevisionFile.Each(t, func(t *testing.T, path string) {
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		entries, err := loadRevision(t, data, "")
		require.NoError(t, err)
		require.Equal(t, fixtureEntries, entries)
	})
}

func TestUnsupportedRevisionFile(t *testing.T) {
	for _, version := range []uint32{compat.RevisionFile.Min - 1, compat.RevisionFile.Max + 1} {
		var file bytes.Buffer
		text := gzip.NewWriter(&file)
		_, err := fmt.Fprintf(text, "kvd revision %d\tanything\n", version)
		require.NoError(t, err)
		require.NoError(t, text.Close())
		_, err = OpenRevisionFile(&file)
		require.ErrorIs(t, err, compat.ErrVersion)
		require.ErrorContains(t, err, fmt.Sprint("format ", version))
	}
}
