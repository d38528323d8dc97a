package main

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"net"
	"slices"

	"github.com/zeebo/xxh3"
)

// floorSource names a minimal baseline for checksummed reads over TCP. The client sends a line of
// keys, and the server replies with the concatenated values in one vectored write.
const floorSource = "bare TCP"

// startFloor serves the dataset from this process and returns the address. With fromFiles, it
// reads each value from the origin directory, as a disk tier would, instead of from memory.
func (o *epochBench) startFloor(d *dataset, fromFiles bool) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	o.cleanup(func() { _ = l.Close() })
	values := map[string][]byte{} // if fromFiles is set, only the lengths of these values are used
	err = d.each(func(key string, data []byte) error {
		if !fromFiles {
			data = bytes.Clone(data)
		}
		values[key] = data
		return nil
	})
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go o.serveValues(c, values, fromFiles)
		}
	}()
	return l.Addr().String(), err
}

func (o *epochBench) serveValues(c net.Conn, values map[string][]byte, fromFiles bool) {
	defer c.Close()
	var buf []byte
	for lines := bufio.NewScanner(c); lines.Scan(); buf = buf[:0] {
		var response net.Buffers
		keys := bytes.Fields(lines.Bytes())
		for _, key := range keys {
			v := values[string(key)]
			if at := len(buf); fromFiles {
				buf = slices.Grow(buf, len(v))[:at+len(v)]
				v = buf[at:]
			}
			response = append(response, v)
		}
		files := directory(o.root)
		if fromFiles && files.readBatch(context.Background(), keys, response) != nil {
			return
		}
		if _, err := response.WriteTo(c); err != nil {
			return
		}
	}
}

// floorClient is the source that reads from startFloor's server.
type floorClient struct {
	conn net.Conn
	in   *bufio.Reader
}

func dialFloorSource(address string) (sampleSource, error) {
	c, err := net.Dial("tcp", address)
	return floorClient{c, bufio.NewReaderSize(c, 32<<10)}, err // large values bypass the buffer
}

func (c floorClient) readBatch(_ context.Context, keys, values [][]byte) error {
	_, err := c.conn.Write(append(bytes.Join(keys, []byte(" ")), '\n'))
	for n := 0; n < len(keys) && err == nil; n++ {
		_, err = io.ReadFull(c.in, values[n])
		_ = xxh3.Hash(values[n]) // simulate the CPU cost of verifying a checksum
	}
	return err
}
