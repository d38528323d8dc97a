// Command s3test runs the S3 server of package s3test for tests and benchmarks in other languages.
// It prints its endpoint, and serves one bucket until its standard input is closed.
package main

import (
	"flag"
	"fmt"
	"io"
	"net"
	"os"

	"github.com/kvd-io/kvd/test/framework/s3test"
)

func main() {
	var generated s3test.Generated
	var faults s3test.Faults
	name := flag.String("bucket", "bucket", "name of the bucket")
	listen := flag.String("listen", "127.0.0.1:0", "address to listen on")
	dir := flag.String("dir", "", "serve the files in this directory instead of generated objects")
	writable := flag.Bool("writable", false, "serve a bucket in memory that is empty and accepts writes")
	flag.IntVar(&generated.Count, "count", 1, "number of generated objects")
	flag.IntVar(&generated.PerDir, "per-dir", 0, "generated objects in each directory")
	flag.Int64Var(&generated.Size, "size", 110<<10, "size of each generated object, in bytes")
	flag.DurationVar(&faults.Latency, "latency", 0, "delay of each response")
	flag.Int64Var(&faults.BytesPerSecond, "bandwidth", 0, "bytes per second on each connection")
	flag.Parse()

	var bucket s3test.Bucket = generated
	if *dir != "" {
		bucket = s3test.Dir(*dir)
	}
	if *writable {
		bucket = &s3test.Memory{}
	}
	l, err := net.Listen("tcp", *listen)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	server := s3test.Serve(l, map[string]s3test.Bucket{*name: bucket})
	server.SetFaults(faults)
	fmt.Println(server.URL)
	_, _ = io.Copy(io.Discard, os.Stdin)
}
