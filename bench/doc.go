// Command bench runs the same workload against kvd and other stores on one machine and compares the
// results. Subcommands measure bulk writes, training epochs, failures and membership changes.
// See README.md for the method and its limits.
//
//	go run ./bench --systems kvd,memcached --op get --clients 64 --size 1024
package main
