package object

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
)

func TestUncertainWriteKeepsOnlyTheErrorOfItsContext(t *testing.T) {
	for _, ended := range []error{context.DeadlineExceeded, context.Canceled} {
		err := fromOrigin(&direct.UncertainError{Cause: errors.Join(ended, origin.ErrUnavailable)})
		require.ErrorIs(t, err, kvd.ErrOutcomeUnknown)
		require.ErrorIs(t, err, ended)
		require.False(t, conn.Retryable(err))
	}
}
