package index

import (
	"bytes"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// revisionOf indexes the entries of testBase that lie under dir, relative to dir, and returns the
// revision of a prefix of testBase.
func revisionOf(t *testing.T, entries []Entry, dir, prefix string) Revision {
	var buf bytes.Buffer
	w := NewWriter(&buf, testBase+dir)
	for _, e := range entries {
		if key, ok := strings.CutPrefix(e.Key, dir); ok && key != "" {
			e.Key = key
			require.NoError(t, w.Add(e))
		}
	}
	require.NoError(t, w.Close())
	file := Section(io.NewSectionReader(bytes.NewReader(buf.Bytes()), 0, w.Size()))
	r, err := NewView(NewReader(file, nil)).Revision(t.Context(), testBase+dir, prefix[len(dir):])
	require.NoError(t, err)
	return r
}

// oddDataset returns the directory train/, with entries of all kinds, between two neighbors.
func oddDataset(objects int) []Entry {
	return slices.Concat(
		[]Entry{{Key: "test/a"}, {Key: "train/"}, SkippedEntry(testBase+"train/\r", "train/", "a\treason\n")},
		[]Entry{{Key: `train/"é" x`, Version: "\xff"}, {Key: "train/empty/"}},
		samples(objects),
		[]Entry{{Key: "val/a"}},
	)
}

func TestRevisionIDDependsOnlyOnItsURL(t *testing.T) {
	entries := oddDataset(3000)
	for _, prefix := range []string{"train/", "train/n01441741/", "train/n0144"} {
		id := revisionOf(t, entries, "", prefix).ID
		require.True(t, IsRevisionID(id))
		require.Equal(t, id, revisionOf(t, entries, "train/", prefix).ID, "another base")
		require.Equal(t, id, revisionOf(t, entries[1:len(entries)-1], "", prefix).ID, "no neighbors")
		require.Equal(t, []string{prefix}, RevisionPrefixes(id, testBase, prefix+"some/key"))
		require.Empty(t, RevisionPrefixes(id, testBase, "val/"))

		changed := slices.Clone(entries)
		changed[2000].Version = "other"
		require.NotEqual(t, id, revisionOf(t, changed, "", prefix).ID)
	}
}

func saveRevision(t *testing.T, r Revision) []byte {
	var buf bytes.Buffer
	require.NoError(t, r.Save(t.Context(), &buf))
	return buf.Bytes()
}

func loadRevision(t *testing.T, file []byte, prefix string) (entries []Entry, err error) {
	f, err := OpenRevisionFile(bytes.NewReader(file))
	if err != nil {
		return nil, err
	}
	for e, err := range f.Entries(t.Context(), testBase, prefix) {
		if err != nil {
			return nil, err
		}
		entries = append(entries, e)
	}
	return entries, nil
}

func TestRevisionFileIsIntactOrRefused(t *testing.T) {
	entries := oddDataset(10)
	want := entries[2 : len(entries)-1]
	file := saveRevision(t, revisionOf(t, entries, "train/", "train/"))
	got, err := loadRevision(t, file, "")
	require.NoError(t, err)
	require.Equal(t, want, got)
	got, err = loadRevision(t, file, "train/n")
	require.NoError(t, err)
	require.Equal(t, samples(10), got)

	for i := range file {
		_, err := loadRevision(t, file[:i], "")
		require.ErrorIs(t, err, ErrInvalidFile, "truncated at %d", i)
		damaged := bytes.Clone(file)
		damaged[i] ^= 1 << (i % 8)
		if got, err := loadRevision(t, damaged, ""); err == nil { // gzip ignores a few bytes of its header
			require.Equal(t, want, got)
		} else {
			require.ErrorIs(t, err, ErrInvalidFile, "damaged at %d", i)
		}
	}
}

func TestRevisionFileStaysInsideItsURL(t *testing.T) {
	for _, key := range []string{"../secret", "a/../../secret", "/secret", "../"} {
		forged := revisionOf(t, []Entry{{Key: "train/" + key}}, "", "train/")
		_, err := loadRevision(t, saveRevision(t, forged), "")
		require.ErrorIs(t, err, ErrInvalidFile)
		require.ErrorContains(t, err, "not a path under")
	}
	mislabeled := revisionOf(t, samples(2), "", "train/")
	mislabeled.ID = revisionOf(t, samples(3), "", "train/").ID
	_, err := loadRevision(t, saveRevision(t, mislabeled), "")
	require.ErrorIs(t, err, ErrInvalidFile)
}
