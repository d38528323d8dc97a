package main

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"net"

	"github.com/zeebo/xxh3"
)

// floorSource does the least work that a checksummed read over TCP requires. A batch is one line of
// keys, which one server answers with one vectored write of the unframed values.
const floorSource = "bare TCP"

// startFloor serves the dataset from this process's memory and returns the address.
func (o *epochBench) startFloor(d *dataset) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	o.cleanup(func() { _ = l.Close() })
	values := map[string][]byte{}
	err = d.each(func(key string, data []byte) error {
		values[key] = bytes.Clone(data)
		return nil
	})
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go serveValues(c, values)
		}
	}()
	return l.Addr().String(), err
}

func serveValues(c net.Conn, values map[string][]byte) {
	defer c.Close()
	for lines := bufio.NewScanner(c); lines.Scan(); {
		var response net.Buffers
		for key := range bytes.FieldsSeq(lines.Bytes()) {
			response = append(response, values[string(key)])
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
			_ = xxh3.Hash(r.values[n]) // only the cost matters
		}
		return err
	}, err
}
