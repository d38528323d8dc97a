package client

import (
	"testing"

	"github.com/kvd-io/kvd/internal/sdk/clienttest"
)

// StartForTest returns a client of a fake cluster, for external tests. transport is TransportAuto,
// "fake" or TransportGRPC.
func StartForTest(t testing.TB, transport string) *Client {
	return start(t, clienttest.Options{}, netOptions{sync: true}, func(c *Config) { c.Transport = transport }).c
}
