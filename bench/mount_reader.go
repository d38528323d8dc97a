package main

import (
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

const (
	mountSampleBytes = 110 << 10
	// mountBlock is the size of a sequential read.
	mountBlock = 1 << 20
	largeFile  = "large"
)

// mountData describes the files that the mount benchmark reads.
type mountData struct {
	Files  int
	Blocks int // of the large file
	Seed   uint64
}

func (d mountData) samples() *dataset {
	return (&dataset{Name: "samples", Files: d.Files, MinSize: mountSampleBytes, MaxSize: mountSampleBytes, Seed: d.Seed}).init()
}

// blocks returns the dataset whose samples make up the large file.
func (d mountData) blocks() *dataset {
	return (&dataset{Name: largeFile, Files: d.Blocks, MinSize: mountBlock, MaxSize: mountBlock, Seed: d.Seed}).init()
}

func (d mountData) write(root string) error {
	if err := d.samples().write(root); err != nil {
		return err
	}
	return d.writeLarge(filepath.Join(root, largeFile))
}

func (d mountData) writeLarge(path string) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	err = d.blocks().each(func(_ string, data []byte) error {
		_, err := f.Write(data)
		return err
	})
	return errors.Join(err, f.Sync(), f.Close())
}

// mountRead asks a reader process to read and verify its share of the data. The response is the number
// of bytes.
type mountRead struct {
	Root       string
	Reader     int
	Sequential bool
	Order      []int // of the small files
}

func runMountReader(_ context.Context, in *gob.Decoder, out *gob.Encoder) error {
	var data mountData
	if err := in.Decode(&data); err != nil {
		return err
	}
	samples := data.samples()
	blocks := data.blocks()
	buf := make([]byte, mountBlock)
	return serveRequests(in, out, func(req mountRead) (int64, error) {
		if req.Sequential {
			return req.readBlocks(blocks, buf)
		}
		return req.readSamples(samples, buf)
	})
}

func (req mountRead) readBlocks(blocks *dataset, buf []byte) (total int64, err error) {
	f, err := os.Open(filepath.Join(req.Root, largeFile))
	if err != nil {
		return 0, err
	}
	defer f.Close()
	share := blocks.Files / mountReaders
	for i := req.Reader * share; i < (req.Reader+1)*share; i++ {
		if _, err := f.ReadAt(buf, int64(i)*mountBlock); err != nil {
			return 0, err
		}
		if err := blocks.verify(i, buf); err != nil {
			return 0, err
		}
		total += mountBlock
	}
	return total, nil
}

func (req mountRead) readSamples(samples *dataset, buf []byte) (total int64, err error) {
	for i := req.Reader; i < len(req.Order); i += mountReaders {
		path := filepath.Join(req.Root, samples.key(req.Order[i]))
		data, err := readLikePython(path, buf)
		if err != nil {
			return 0, fmt.Errorf("read %s: %w", path, err)
		}
		if err := samples.verify(req.Order[i], data); err != nil {
			return 0, err
		}
		total += int64(len(data))
	}
	return total, nil
}

// readLikePython makes the system calls of open(path, "rb").read() in Python 3.11.
func readLikePython(path string, buf []byte) ([]byte, error) {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd)
	var stat unix.Stat_t
	_ = unix.Fstat(fd, &stat)
	_, _ = unix.IoctlGetTermios(fd, unix.TCGETS)
	_, _ = unix.Seek(fd, 0, io.SeekCurrent)
	_, _ = unix.Seek(fd, 0, io.SeekCurrent)
	if err := unix.Fstat(fd, &stat); err != nil {
		return nil, err
	}
	for size := 0; ; {
		n, err := unix.Read(fd, buf[size:stat.Size+1])
		if n <= 0 {
			return buf[:size], err
		}
		size += n
	}
}
