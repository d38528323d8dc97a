package main

import (
	"cmp"
	"errors"
	"io"
	"net"
	"os"
	"runtime"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/fsutil"
)

// measureFloor measures the work that any store must do to replicate the samples: each replica
// receives, hashes and writes every byte once. There is no gRPC, Raft, index or copy in memory, and
// nothing is copied outside the kernel.
func (o *loadBench) measureFloor() error {
	self := []int{os.Getpid()}
	before, _ := cpuTime(self)
	took, err := fillFiles(o.benchRun.dir, kvdNodes, func(path string) error {
		return overLoopback(
			func(w io.Writer) error { return o.data.writeTo(w, o.samples) },
			func(r io.Reader) error { return writeDirect(path, r) })
	})
	if err != nil {
		return err
	}
	after, _ := cpuTime(self)
	const name = "floor: bytes over TCP to three files"
	o.add(measured(name, o.limit[o.samples].Seconds()/took.Seconds(), "of the disk limit"),
		measured(name+", CPU with the senders", (after-before).Seconds()/o.samples.gib(), "s per GiB"))
	return nil
}

// overLoopback connects send to receive with a TCP connection.
func overLoopback(send func(io.Writer) error, receive func(io.Reader) error) error {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer l.Close()
	out, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		return err
	}
	return transfer(out, l, send, receive)
}

// transfer connects send to receive through a connection that has been made to l, and closes that.
func transfer(out net.Conn, l net.Listener, send func(io.Writer) error, receive func(io.Reader) error) error {
	in, err := l.Accept()
	if err != nil {
		return errors.Join(err, out.Close())
	}
	var g errgroup.Group
	g.Go(func() error { return errors.Join(send(out), out.Close()) })
	g.Go(func() error { return errors.Join(receive(in), in.Close()) })
	return g.Wait()
}

// writeDirect hashes the bytes of r and writes them to a new file with direct I/O. Like the disk
// limit, it syncs every 16 MiB.
func writeDirect(path string, r io.Reader) error {
	f, err := vfs.Default.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	defer f.Close()
	fsutil.SetDirect(f, true)
	w := &syncingFile{f: f}
	buffer := fsutil.NewBuffer()
	defer runtime.KeepAlive(buffer)
	buf := buffer.Bytes
	for {
		n, readErr := io.ReadFull(r, buf)
		runtime.KeepAlive(xxh3.Hash(buf[:n]))
		padded := (n + fsutil.Alignment - 1) / fsutil.Alignment * fsutil.Alignment
		_, err := w.Write(buf[:padded])
		if errors.Is(readErr, io.EOF) || errors.Is(readErr, io.ErrUnexpectedEOF) {
			return cmp.Or(err, f.Sync())
		}
		if err := cmp.Or(readErr, err); err != nil {
			return err
		}
	}
}
