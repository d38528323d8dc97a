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
		files := reader{readerConfig: readerConfig{Source: "files", Addresses: []string{o.root + "/"}}, keys: keys, values: response}
		if fromFiles && files.readStreams(context.Background()) != nil {
			return
		}
		if _, err := response.WriteTo(c); err != nil {
			return
		}
	}
}

func (r *reader) connectFloor() (read func(context.Context) error, err error) {
	c, err := net.Dial("tcp", r.Addresses[0])
	in := bufio.NewReaderSize(c, 32<<10) // large values bypass the buffer
	return func(context.Context) error {
		_, err := c.Write(append(bytes.Join(r.keys, []byte(" ")), '\n'))
		for n := 0; n < len(r.keys) && err == nil; n++ {
			_, err = io.ReadFull(in, r.values[n])
			_ = xxh3.Hash(r.values[n]) // simulate the CPU cost of verifying a checksum
		}
		return err
	}, err
}
