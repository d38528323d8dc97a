// Command bench runs the same workloads against kvd and other systems on one machine and compares
// the results. See README.md for the method and its limits.
//
//	go run ./bench epoch --scenarios direct --size 512MiB
//
// This package is not public: it may change in any release.
package main
