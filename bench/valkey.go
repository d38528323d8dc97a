package main

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"unsafe"

	"github.com/redis/go-redis/v9"

	"github.com/kvd-io/kvd/internal/ports"
)

// valkeyTrailer is the space that go-redis needs after a value to read it and its CRLF in one call.
const valkeyTrailer = len("\r\n")

// startValkey starts one server. By default it holds its data only in memory.
func startValkey(ctx context.Context, d *deployment, args ...string) error {
	binary, err := installServer(ctx, "conda-bin.sh", "valkey-server", "valkey-server")
	if err != nil {
		return err
	}
	port, err := ports.Take("127.0.0.1", 1)
	if err != nil {
		return err
	}
	version, _, _ := strings.Cut(versionOf(binary, "--version"), " sha=")
	d.description = strings.Join(append([]string{version + ", unreplicated"}, args...), " ")
	d.addresses = []string{loopback(port[0])}
	args = append(args, "--bind", "127.0.0.1", "--port", strconv.Itoa(port[0]), "--save", "")
	if err := d.launch("valkey", binary, args...); err != nil {
		return err
	}
	c := redis.NewClient(&redis.Options{Addr: d.addresses[0]})
	defer c.Close()
	return waitReady(ctx, "valkey", d.procs, func(ctx context.Context) error { return c.Ping(ctx).Err() })
}

// startDurableValkey starts a server that syncs its log before it acknowledges a write.
func startDurableValkey(ctx context.Context, d *deployment) error {
	return startValkey(ctx, d, "--appendonly", "yes", "--appendfsync", "always")
}

type valkeyConn struct{ client *redis.Client }

func dialValkey(_ context.Context, w workload) (conn, error) {
	return valkeyConn{redis.NewClient(&redis.Options{Addr: w.Addresses[0], PoolSize: w.Clients, MaxRetries: -1})}, nil
}

func (c valkeyConn) get(ctx context.Context, k key, buf []byte) ([]byte, error) {
	cmd := c.client.GetToBuffer(ctx, k.text, buf)
	return cmd.Bytes(), cmd.Err()
}

func (c valkeyConn) put(ctx context.Context, k key, value []byte) error {
	return c.client.Set(ctx, k.text, value, 0).Err()
}

func (c valkeyConn) batch(ctx context.Context, op operation, b *batch) error {
	switch op {
	case opGetMany:
		values, err := c.client.MGet(ctx, b.texts...).Result()
		for i, v := range values {
			s, _ := v.(string)
			b.values[i] = unsafe.Slice(unsafe.StringData(s), len(s)) // a copy would slow down the baseline
		}
		return err
	case opGetPacked:
		pipe := c.client.Pipeline()
		for i, k := range b.texts {
			pipe.GetToBuffer(ctx, k, b.values[i][:len(b.values[i])+valkeyTrailer]) // the next value overwrites the CRLF
		}
		_, err := pipe.Exec(ctx)
		return err
	}
	return errors.ErrUnsupported
}
