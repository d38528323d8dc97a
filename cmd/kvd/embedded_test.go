package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

func TestUnknownRevisionOfHubURL(t *testing.T) {
	err := explainRevision(client.ErrUnknownRevision, "hf://org/name", "feature/x")
	require.ErrorIs(t, err, client.ErrUnknownRevision)
	require.ErrorContains(t, err, "hf://ORG/MODEL@feature%2Fx")
	require.Equal(t, client.ErrUnknownRevision, explainRevision(client.ErrUnknownRevision, "s3://bucket", "main"))
	require.NoError(t, explainRevision(nil, "hf://org/name", "run-42"))
}

func TestInvalidURLNamesNoStore(t *testing.T) {
	_, err := embeddedStores("ftp://host")
	require.ErrorContains(t, err, "open the origin: invalid URL")
}

func TestLockedCacheMentionsOnlyPossibleUploads(t *testing.T) {
	dir := t.TempDir()
	require.NotContains(t, lockedError(dir).Error(), "uploading")
	require.NoError(t, os.WriteFile(filepath.Join(dir, noteName), nil, 0o600))
	require.ErrorContains(t, lockedError(dir), "uploading")
}
