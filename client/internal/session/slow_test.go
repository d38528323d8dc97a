package session

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client/internal/clienttest"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

func TestLastNodeIsNotAvoided(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		slow := f.c.Session(3).Node()
		slow.pace.restored = time.Now() // puts it on probation
		f.c.Go(slow.avoid)
		time.Sleep(time.Second)
		require.True(t, slow.Slow())

		f.Nodes[0].Kill()
		f.Nodes[1].Kill()
		time.Sleep(time.Second)
		owners := f.c.Owners(t.Context())
		require.Equal(t, 1, len(owners))
		require.Same(t, slow, owners[0])
	})
}
