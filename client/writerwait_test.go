package client

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Writer registration honors a caller's deadline that is longer than CallTimeout.
func TestWriterRegistrationDeadline(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, func(c *Config) { c.CallTimeout = 200 * time.Millisecond })
	f.locked(func() { f.elect(1, 99, 6) }) // node 99 does not exist, so there is no leader
	elected := time.AfterFunc(time.Second, func() { f.locked(func() { f.elect(1, 2, 7) }) })
	defer elected.Stop()
	_, err := f.c.Put(ctxFor(t, 20*time.Second), []byte(theKey), []byte("1"))
	require.NoError(t, err)
}
