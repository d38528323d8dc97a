package cache_test

import (
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

// An unstampedDriver makes a directory stand for a bucket or the Hub, whose objects have no stamps.
type unstampedDriver struct{ origin.Driver }

func (d unstampedDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	o, err := d.Driver.Stat(ctx, key)
	o.Stamp = 0
	return o, err
}

func (d unstampedDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	o, body, err := d.Driver.Read(ctx, r)
	o.Stamp = 0
	return o, body, err
}

func (d unstampedDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	page, err := d.Driver.List(ctx, q)
	for i := range page.Objects {
		page.Objects[i].Stamp = 0
	}
	return page, err
}

var errCutOff = errors.New("the node is cut off")

// A partition cuts the third node off from all other processes while it is active.
type partition struct{ active atomic.Bool }

type partitionedConn struct {
	net.Conn
	partition *partition
}

func (c partitionedConn) Write(p []byte) (int, error) {
	if c.partition.active.Load() {
		return 0, errors.Join(errCutOff, c.Close())
	}
	return c.Conn.Write(p)
}

type partitionedListener struct {
	net.Listener
	partition *partition
}

func (l partitionedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return partitionedConn{conn, l.partition}, err
}

func (p *partition) configure(cfg *server.Config) {
	if servertest.FounderID(cfg) != 3 {
		return
	}
	listen := cfg.Listen
	cfg.Listen = func(network, addr string) (net.Listener, error) {
		l, err := listen(network, addr)
		return partitionedListener{l, p}, err
	}
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := servertest.Dial(ctx, addr)
		return partitionedConn{conn, p}, err
	}
}

func TestNodeThatWasCutOffServesNoReplacedFile(t *testing.T) {
	var p partition
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		fill := byte(1)
		unpack(t, c.Dir, fill)
		requireUnpacked(t, c.Snapshot(""), fill)
		// missListing returns a revision that was listed while the node was cut off.
		missListing := func(absence time.Duration) (revision string) {
			p.active.Store(true)
			time.Sleep(absence)
			revision = c.Snapshot("").Revision()
			p.active.Store(false)
			time.Sleep(2 * time.Second) // until the nodes have reconnected
			return revision
		}
		for _, absence := range []time.Duration{0, time.Minute} {
			fill++
			unpack(t, c.Dir, fill)
			requireUnpacked(t, c.At(missListing(absence)), fill)
			time.Sleep(time.Minute)
			require.Zero(t, requireUnpacked(t, c.At(missListing(absence)), fill), "unchanged files stay on the drives")
		}

		// The node cannot check its files at first, and must not take that for their being unchanged.
		fill++
		unpack(t, c.Dir, fill)
		revision := missListing(0)
		repaired := time.Now().Add(5 * time.Second)
		c.OnOrigin(func(string) error {
			if time.Now().Before(repaired) {
				return origin.ErrUnavailable
			}
			return nil
		})
		requireUnpacked(t, c.At(revision), fill)
	}, p.configure)
}

func TestRestartedNodeServesNoReplacedFile(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		unpack(t, c.Dir, 1)
		requireUnpacked(t, c.Snapshot(""), 1)
		time.Sleep(time.Minute)
		c.StopNode(2)
		unpack(t, c.Dir, 2)
		revision := c.Snapshot("").Revision()
		// No node is left that knows what the third one has missed.
		c.StopNode(0)
		c.StopNode(1)
		c.MustStart(0, 1, 2)
		time.Sleep(time.Minute)
		requireUnpacked(t, servertest.MustAt(t, c.Dial("data"), revision), 2)
	})
}
