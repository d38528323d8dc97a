package jobsim

import (
	"context"
	"net"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/server/servertest"
)

// A link connects a process to the network. Its connections break when alive ends, so that a
// process that has been killed says nothing more to anyone while its goroutines end.
type link struct {
	alive context.Context
	*traffic
}

// traffic counts what processes have done on the network.
type traffic struct {
	sent   atomic.Int64 // bytes
	dialed atomic.Int64 // connections
}

func (l link) dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := servertest.Dial(ctx, addr)
	if err == nil {
		l.dialed.Add(1)
	}
	return l.wrap(conn, err)
}

type listenFunc = func(network, addr string) (net.Listener, error)

func (l link) wrapListen(listen listenFunc) listenFunc {
	return func(network, addr string) (net.Listener, error) {
		listener, err := listen(network, addr)
		return linkListener{Listener: listener, link: l}, err
	}
}

func (l link) wrap(conn net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	forget := context.AfterFunc(l.alive, func() { _ = conn.Close() })
	return linkConn{Conn: conn, link: l, forget: forget}, nil
}

type linkListener struct {
	net.Listener
	link
}

func (l linkListener) Accept() (net.Conn, error) { return l.wrap(l.Listener.Accept()) }

type linkConn struct {
	net.Conn
	link
	forget func() bool
}

func (c linkConn) Write(p []byte) (int, error) {
	if c.alive.Err() != nil {
		return 0, syscall.EPIPE
	}
	c.sent.Add(int64(len(p)))
	return c.Conn.Write(p)
}

func (c linkConn) Close() error {
	c.forget()
	return c.Conn.Close()
}
