package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/jedib0t/go-pretty/v6/text"
)

// columns is the width of the demo's output.
const columns = 80

var transportNames = map[string]string{"shm": "shared memory", "verbs": "RDMA", "tcp": "TCP", "grpc": "gRPC"}

// say prints formatted text and a newline. It wraps the lines that are too long, and keeps the
// others as they are.
func say(out io.Writer, format string, args ...any) {
	for line := range strings.SplitSeq(fmt.Sprintf(format, args...), "\n") {
		for part := range strings.SplitSeq(text.WrapSoft(line, columns), "\n") {
			fmt.Fprintln(out, strings.TrimRight(part, " "))
		}
	}
}
