// Package cmd has no code. Its subdirectories are kvd's programs, which parse flags and print results.
//
// This package is not public. The programs' interfaces are their flags, output and exit codes.
package cmd
