// Package ports allocates TCP ports for processes that must restart on the same address.
//
// Listening on ":0" yields an ephemeral port, which any outgoing connection can take while the
// process is down. This package therefore allocates outside the ephemeral range. Like Consul's
// freeport, it reserves blocks of ports by listening on the first port of each. Concurrent
// processes never share a block, and reservations end when the process exits.
package ports

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"

	"github.com/prometheus/procfs"
)

const (
	lowest, highest = 10000, 65535
	// This ephemeral range is assumed if the system's is unknown. It covers the Linux and IANA
	// defaults.
	ephemeralFrom, ephemeralTo = 32768, 65535

	blockSize = 50
	// maxBlocks is the maximum number of port blocks that a process reserves. Once all their ports
	// have been handed out, the allocator reuses the oldest ports.
	maxBlocks = 64
)

// allocator hands out ports from reserved blocks. The zero value is ready to use.
type allocator struct {
	mu     sync.Mutex
	locks  []net.Listener // one listener per reserved block
	blocks []int          // first port of each block; listening on it reserves the block
	next   int            // index of the next port across all blocks
	// portRange overrides defaultRange in tests.
	portRange func() (from, to int)
}

var process allocator

// Take returns n distinct free ports on host, which must be a local IP address. Other processes
// that use this package will not receive them, and this process reuses them only after cycling
// through all its blocks.
func Take(host string, n int) ([]int, error) { return process.take(host, n) }

// TakeAddrs is like Take but returns host:port addresses.
func TakeAddrs(host string, n int) ([]string, error) {
	taken, err := Take(host, n)
	addrs := make([]string, 0, n)
	for _, p := range taken {
		addrs = append(addrs, net.JoinHostPort(host, strconv.Itoa(p)))
	}
	return addrs, err
}

func (a *allocator) take(host string, n int) ([]int, error) {
	if ip := net.ParseIP(host); ip == nil {
		return nil, fmt.Errorf("ports: invalid IP address %q", host)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	out := make([]int, 0, n)
	var last error
	// This many attempts cycle through all blocks twice, so every port is tried at least once.
	for range 2*maxBlocks*blockSize + n {
		if len(out) == n {
			return out, nil
		}
		l, err := net.Listen("tcp", net.JoinHostPort(host, strconv.Itoa(a.candidate())))
		if err != nil {
			last = err
			continue
		}
		// Keep listening until all ports are chosen, so that none is chosen twice.
		defer func() { _ = l.Close() }()
		out = append(out, l.Addr().(*net.TCPAddr).Port)
	}
	return nil, fmt.Errorf("ports: found only %d of %d free ports on %s: %w", len(out), n, host, last)
}

// candidate returns the next port to try. If no block can be reserved, it returns 0, which lets the
// kernel choose.
func (a *allocator) candidate() int {
	const usable = blockSize - 1
	if a.next == len(a.blocks)*usable && len(a.blocks) < maxBlocks {
		a.reserveBlock()
	}
	if len(a.blocks) == 0 {
		return 0
	}
	a.next %= len(a.blocks) * usable
	p := a.blocks[a.next/usable] + 1 + a.next%usable
	a.next++
	return p
}

// reserveBlock reserves another block if one is available.
func (a *allocator) reserveBlock() {
	outside := a.portRange
	if outside == nil {
		outside = defaultRange
	}
	from, to := outside()
	count := (to - from + 1) / blockSize
	start := rand.IntN(max(count, 1))
	for i := range count {
		first := from + (start+i)%count*blockSize
		l, err := net.Listen("tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(first)))
		if err != nil {
			continue
		}
		a.locks = append(a.locks, l)
		a.blocks = append(a.blocks, first)
		return
	}
}

func defaultRange() (from, to int) { return outside(ephemeral()) }

// close releases all blocks.
func (a *allocator) close() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	var errs []error
	for _, l := range a.locks {
		errs = append(errs, l.Close())
	}
	a.locks = nil
	a.blocks = nil
	a.next = 0
	return errors.Join(errs...)
}

// outside returns the larger of the two port ranges that lie outside [low, high].
func outside(low, high int) (from, to int) {
	if low-lowest >= highest-high {
		return lowest, low - 1
	}
	return high + 1, highest
}

// ephemeral returns the port range that the kernel uses for outgoing connections.
func ephemeral() (low, high int) {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return ephemeralFrom, ephemeralTo
	}
	bounds, err := proc.SysctlInts("net.ipv4.ip_local_port_range")
	if err != nil || len(bounds) != 2 {
		return ephemeralFrom, ephemeralTo
	}
	return bounds[0], bounds[1]
}
