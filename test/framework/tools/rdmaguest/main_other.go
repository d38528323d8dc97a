//go:build !linux

package main

import (
	"fmt"
	"os"
)

func main() {
	fmt.Fprintln(os.Stderr, "rdmaguest: a Debian Linux host is required")
	os.Exit(125)
}
