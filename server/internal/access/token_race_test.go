package access_test

import (
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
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

// catchingUp is the freshness of a node that applies the changes it has missed just as it is asked.
type catchingUp struct {
	auth.Freshness
	catchUp func()
}

func (f catchingUp) ReceivesRevocations() bool {
	f.catchUp()
	return true
}

func TestNodeThatCatchesUpDuringACheckRefusesRevokedToken(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		text, token := createToken(w, "job", "default")
		freshness := catchingUp{catchUp: sync.OnceFunc(func() {
			require.NoError(t, w.Admin.RevokeToken(w.Ctx, token.ID))
		})}
		authenticator := *w.Nodes[0].Access.Authenticator
		authenticator.Trust = auth.NewTrust(vfs.NewMem(), "", freshness, clock.System)

		ctx := metadata.NewIncomingContext(w.Ctx, metadata.Pairs(auth.AuthorizationKey, "Bearer "+text))
		_, err := authenticator.Client(ctx)
		require.True(t, auth.IsUnknownToken(err), "the check returned %v", err)
	})
}
