package main

import (
	"context"
	"fmt"
	"os/exec"
	"os/user"
	"runtime"
	"strconv"
	"time"

	"github.com/bradfitz/gomemcache/memcache"

	"github.com/kvd-io/kvd/internal/ports"
)

const memcachedMiB = 2048

// startMemcached starts the baseline for single gets. Its puts are not durable.
func startMemcached(ctx context.Context, d *deployment) error {
	binary, err := exec.LookPath("memcached")
	if err != nil {
		return fmt.Errorf("%w; install it (Debian: apt-get install memcached)", err)
	}
	threads := max(4, runtime.NumCPU()) // the default is 4
	d.description = fmt.Sprintf("%s, unreplicated, %d threads", versionOf(binary, "-V"), threads)
	freePorts, err := ports.Take("127.0.0.1", 1)
	if err != nil {
		return err
	}
	args := []string{"-l", "127.0.0.1", "-p", strconv.Itoa(freePorts[0]), "-U", "0",
		"-m", strconv.Itoa(memcachedMiB), "-t", strconv.Itoa(threads), "-c", "4096"}
	// memcached requires -u when run as root.
	if u, err := user.Current(); err == nil && u.Uid == "0" {
		args = append(args, "-u", u.Username)
	}
	if err := d.launch("memcached", binary, args...); err != nil {
		return err
	}
	d.addresses = []string{loopback(freePorts[0])}
	c := memcache.New(d.addresses...)
	defer c.Close()
	return waitReady(ctx, "memcached", d.procs, func(context.Context) error { return c.Ping() })
}

func dialMemcached(_ context.Context, w workload) (conn, error) {
	c := memcache.New(w.Addresses...)
	c.MaxIdleConns, c.Timeout = w.Clients, 5*time.Second
	return memcachedConn{c}, nil
}

type memcachedConn struct{ client *memcache.Client }

func (c memcachedConn) get(_ context.Context, k key, _ []byte) ([]byte, error) {
	item, err := c.client.Get(k.text)
	if err != nil {
		return nil, err
	}
	return item.Value, nil
}

func (c memcachedConn) put(_ context.Context, k key, value []byte) error {
	return c.client.Set(&memcache.Item{Key: k.text, Value: value})
}
