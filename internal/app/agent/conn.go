//go:build linux

package agent

import (
	"bufio"
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// disconnectInterval bounds how long a request keeps running after its client has disconnected.
const disconnectInterval = 200 * time.Millisecond

// conn is the state of one connection. Only the goroutine that serves the connection accesses it.
type conn struct {
	ctx      context.Context // canceled when the client disconnects
	sock     *socket
	backends *backendSet
	req      request
	resp     response

	backend *backend // set by the opHello request
	// sessionLost is set if the Python client has used another backend, for example before the agent
	// was restarted. The current backend then lacks the versions that the client has seen, which
	// session consistency depends on.
	sessionLost bool

	buffers [numSlots]buffer
	readers *readerTable // set by the opHello request
	writer  *client.Writer

	closeMeter func() // set by the opMeter request
}

var handlers = [...]func(*conn) error{
	opHello:     (*conn).hello,
	opMap:       (*conn).mapBuffer,
	opGet:       (*conn).get,
	opGetListed: (*conn).getListed,
	opPut:       (*conn).put,
	opDelete:    (*conn).delete,
	opList:      (*conn).list,
	opStat:      (*conn).stat,
	opOpen:      (*conn).open,
	opRead:      (*conn).read,
	opClose:     (*conn).closeReader,
	opCreate:    (*conn).create,
	opWrite:     (*conn).write,
	opCommit:    (*conn).commit,
	opStats:     (*conn).stats,
	opMeter:     (*conn).meter,
	opCopy:      (*conn).copy,
	opAppend:    (*conn).openAppend,
}

func serveConn(sock *socket, backends *backendSet) {
	ctx, cancel := context.WithCancel(context.Background())
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for syncutil.Sleep(ctx, disconnectInterval) {
			if sock.disconnected() {
				cancel()
			}
		}
	})
	c := &conn{ctx: ctx, sock: sock, backends: backends}
	for in := bufio.NewReaderSize(sock, 16<<10); c.req.read(in) == nil; {
		if c.handle() != nil {
			break
		}
	}
	cancel()
	watcher.Wait()
	c.close()
}

// handle executes the request and responds. An error ends the connection.
func (c *conn) handle() error {
	if int(c.req.op) >= len(handlers) || (c.req.op == opHello) != (c.backend == nil) {
		return errMalformed
	}
	if c.sessionLost && c.req.consistency == client.Session {
		c.req.consistency = client.Linearizable
	}
	c.resp.reset()
	c.resp.Error = newFailure(handlers[c.req.op](c))
	if c.backend != nil {
		c.resp.Logs = c.backend.logs.drain()
	}
	out, err := c.resp.encode()
	if err != nil {
		return err
	}
	return c.sock.send(out, nil)
}

func (c *conn) close() {
	c.sock.close()
	c.closeFile()
	if c.closeMeter != nil {
		c.closeMeter()
	}
	for i := range c.buffers {
		c.buffers[i].free()
	}
	if c.backend != nil {
		c.backend.readers.release(c.readers)
		c.backends.release(c.backend)
	}
}

// hello connects to the cluster and responds with the backend's ID.
func (c *conn) hello() (err error) {
	var args struct {
		Settings      settings
		Name, Session string
		Owner         string // identifies the Python client and its process
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	if c.backend, err = c.backends.acquire(c.ctx, args.Settings, args.Name); err != nil {
		return err
	}
	c.readers = c.backend.readers.acquire(args.Owner)
	c.sessionLost = args.Session != "" && args.Session != c.backend.id
	c.resp.Result = c.backend.id
	return nil
}

// mapBuffer allocates a new shared buffer in the slot that the request names. It sends one extra
// byte before the response. On success, the buffer's file descriptor is attached to that byte.
func (c *conn) mapBuffer() error {
	var size, fd int
	err := c.req.decodeArgs(&size)
	if err == nil {
		fd, err = c.buffers[c.req.slot].alloc(size, c.backend)
	}
	if err != nil {
		return errors.Join(err, c.sock.send([]byte{0}, nil))
	}
	if err := c.sock.send([]byte{0}, unix.UnixRights(fd)); err != nil {
		c.sock.shutdown() // the client would misread a response without the leading byte
	}
	return unix.Close(fd)
}

// stats responds with the fields of the Python class kvd.Stats.
func (c *conn) stats() error {
	s := c.backend.client.Stats()
	gets, peers := map[string]uint64{}, []map[string]any{}
	for _, g := range s.Gets {
		gets[g.Transport] += g.Count
	}
	for _, p := range s.Peers {
		peers = append(peers, map[string]any{
			"node": p.NodeID, "address": p.Address, "connected": p.Connected,
			"transport": p.Transport, "reason": p.Reason,
		})
	}
	c.resp.Result = map[string]any{
		"gets": gets, "fallbacks": s.Fallbacks, "retries": s.Retries, "writes": s.Writes,
		"peers": peers, "agent_pid": os.Getpid(), "loaders": loaderStats(c.backend.meters.totals()),
		"chunks": map[string]uint64{
			"memory": s.Chunks.OneSided + s.Chunks.Memory, "disk": s.Chunks.Disk, "origin": s.Chunks.Origin,
		},
	}
	return nil
}
