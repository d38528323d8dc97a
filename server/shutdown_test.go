package server

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestShutdownErrorAfterAPossibleLoss(t *testing.T) {
	require.NoError(t, notUploaded(nil))
	b := &kvdv1.Backlog{Namespace: "runs", Loss: &kvdv1.ItemError{Message: "run kvctl resolve --acknowledge"}}
	err := notUploaded([]*kvdv1.Backlog{b})
	require.ErrorIs(t, err, ErrLossPending)
	require.ErrorContains(t, err, "--acknowledge")
	require.NotErrorIs(t, err, ErrNotUploaded, "no upload is left")

	b.Changes = 1
	err = notUploaded([]*kvdv1.Backlog{b})
	require.ErrorContains(t, err, "--acknowledge")
	require.ErrorContains(t, err, "1 change (0 B)")
	require.ErrorIs(t, err, ErrNotUploaded)
}
