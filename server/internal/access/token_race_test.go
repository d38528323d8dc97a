package access_test

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/servertest"
)

// An interruptingClock calls a function before it tells the time.
type interruptingClock struct {
	clock.Clock
	interrupt func()
}

func (c interruptingClock) Now() time.Time {
	c.interrupt()
	return c.Clock.Now()
}

func TestTokenThatLosesGrantDuringItsCheckIsAccepted(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		createNamespace(w, "scratch")
		text, _ := createToken(w, "job", "default", "scratch")
		removed := false
		authenticator := *w.Nodes[0].Access.Authenticator
		authenticator.Clock = interruptingClock{clock.System, sync.OnceFunc(func() {
			_, err := w.Admin.RemoveGrants(w.Ctx, "scratch", false)
			require.NoError(t, err)
			removed = true
		})}

		ctx := metadata.NewIncomingContext(w.Ctx, metadata.Pairs(auth.AuthorizationKey, "Bearer "+text))
		_, err := authenticator.Client(ctx)
		require.NoError(t, err)
		require.True(t, removed)
	})
}
