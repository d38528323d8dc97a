//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
)

var errNotXZ = errors.New("kernel is not xz-compressed")

// unpackKernel extracts vmlinux from an xz-compressed bzImage. Decompressing on the host saves
// several seconds per boot. Like the kernel's scripts/extract-vmlinux, it finds the compressed data by
// its magic number.
func unpackKernel(ctx context.Context, image, to string) error {
	b, err := os.ReadFile(image)
	if err != nil {
		return err
	}
	start := bytes.Index(b, []byte("\xfd7zXZ\x00"))
	if start < 0 {
		return errNotXZ
	}
	out, err := os.Create(to)
	if err != nil {
		return err
	}
	// --single-stream ignores what follows the compressed data.
	cmd := exec.CommandContext(ctx, "xz", "--decompress", "--stdout", "--single-stream")
	cmd.Stdin = bytes.NewReader(b[start:])
	cmd.Stdout, cmd.Stderr = out, os.Stderr
	if err := errors.Join(cmd.Run(), out.Close()); err != nil {
		return fmt.Errorf("unpack %s: %w", image, err)
	}
	return nil
}
