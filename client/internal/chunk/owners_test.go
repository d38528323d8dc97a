package chunk

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/internal/conn"
)

func TestMisconfiguredOwnerDoesNotDecide(t *testing.T) {
	p := &part{}
	round := func(answers ...error) (next step) {
		for _, p.err = range answers {
			next = new(Reader).nextStep(p, len(answers))
		}
		return next
	}
	denied, down := conn.ErrOriginDenied, conn.ErrOriginUnavailable
	require.Equal(t, retryLater, round(denied, down, down))
	require.Equal(t, retryLater, round(down, down, denied))
	require.Equal(t, finish, round(denied, denied, denied), "the outage is over")
	require.Equal(t, denied, p.err)

	p = &part{}
	require.Equal(t, finish, round(denied, conn.ErrChanged, down))
	require.Equal(t, conn.ErrChanged, p.err)
}
