package calls

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// A commandTable has the command lines of each call: one for a single file, and one for a directory. They may
// use these variables:
//
//	$dir, $target   the job's directories, with a final slash
//	$local          the job's local directory
//	$name           the file
//
// If a call has no command for a directory, the command for a file is run for each.
type commandTable map[call]struct{ file, dir string }

var kvctlCommands = commandTable{
	callStat:   {file: "stat $dir$name"},
	callList:   {file: "ls $dir", dir: "ls $dir"},
	callRead:   {file: "get $dir$name --file $local/$name", dir: "dump $dir $local"},
	callWrite:  {file: "put $dir$name --file $local/$name", dir: "load $local --prefix $dir"},
	callCopy:   {file: "cp $dir$name $target$name", dir: "cp --prefix $dir $target"},
	callRename: {file: "mv $dir$name $target$name", dir: "mv --prefix $dir $target"},
	callDelete: {file: "del $dir$name", dir: "del --prefix $dir"},
}

var s5cmdCommands = commandTable{
	callStat:   {file: "head $dir$name"},
	callList:   {file: "ls $dir", dir: "ls $dir"},
	callRead:   {file: "cp $dir$name $local/$name", dir: "cp $dir* $local/"},
	callWrite:  {file: "cp $local/$name $dir$name", dir: "cp $local/* $dir"},
	callCopy:   {file: "cp $dir$name $target$name", dir: "cp $dir* $target"},
	callRename: {file: "mv $dir$name $target$name", dir: "mv $dir* $target"},
	callDelete: {file: "rm $dir$name", dir: "rm $dir*"},
}

// mountCommands work on whole directories where a single file's directory would have to be created first.
var mountCommands = commandTable{
	callStat:   {file: "stat $dir$name", dir: "du -a --apparent-size $dir"},
	callList:   {file: "ls $dir", dir: "ls $dir"},
	callRead:   {file: "cp $dir$name $local", dir: "cp -rT $dir $local"},
	callWrite:  {file: "cp -rT $local $dir", dir: "cp -rT $local $dir"},
	callCopy:   {file: "cp -rT $dir $target", dir: "cp -rT $dir $target"},
	callRename: {file: "mv -T $dir $target", dir: "mv -T $dir $target"},
	callDelete: {file: "rm $dir$name", dir: "rm -r $dir"},
}

func startKvctl(ctx context.Context, bed *testbed) (kvd, baseline tool, err error) {
	s5cmd, err := harness.Install(ctx, "conda-bin.sh", "s5cmd", "s5cmd")
	if err != nil {
		return nil, nil, err
	}
	bed.Describe("s5cmd", harness.VersionOf(s5cmd, "version"))
	kvd = kvctlCommands.tool(rootURL, bed.Program("kvctl"))
	return kvd, s5cmdCommands.tool(rootURL, s5cmd, "--endpoint-url", bed.bucket.URL), nil
}

func startMounts(ctx context.Context, bed *testbed) (kvd, baseline tool, err error) {
	kvdDir := filepath.Join(bed.Dir, "kvd")
	if _, err := bed.Mount(ctx, kvdDir, bed.Program("kvd"), "mount", rootURL, kvdDir, "--writable"); err != nil {
		return nil, nil, err
	}
	bed.Cleanup(func() {
		if err := harness.RunQuietly(context.WithoutCancel(ctx), bed.Program("kvd"), "unmount", kvdDir); err != nil {
			bed.Logf("unmount: %v", err)
		}
	})
	rcloneDir := filepath.Join(bed.Dir, "rclone")
	command, err := bed.RcloneCommand(ctx, bed.bucket, rcloneDir, rcloneDir+"-cache")
	if err != nil {
		return nil, nil, err
	}
	if _, err := bed.Mount(ctx, rcloneDir, command...); err != nil {
		return nil, nil, err
	}
	return mountCommands.tool(kvdDir + "/"), mountCommands.tool(rcloneDir + "/" + rootPrefix), nil
}

// tool returns a tool that puts root before the job's directories, and program before each command line.
func (c commandTable) tool(root string, program ...string) tool {
	run := func(ctx context.Context, j job, line, name string) error {
		variables := map[string]string{"dir": root + j.Dir, "target": root + j.Target, "local": j.Local, "name": name}
		args := append([]string(nil), program...)
		for word := range strings.FieldsSeq(line) {
			args = append(args, os.Expand(word, func(variable string) string { return variables[variable] }))
		}
		out, err := exec.CommandContext(ctx, args[0], args[1:]...).Output()
		if exit, ok := errors.AsType[*exec.ExitError](err); ok {
			return fmt.Errorf("%s: %w: %s", strings.Join(args, " "), err, exit.Stderr)
		}
		if err == nil && j.Call == callList {
			return j.checkCount(bytes.Count(out, []byte(namePrefix)))
		}
		return err
	}
	return func(ctx context.Context, j job) (err error) {
		switch lines, ok := c[j.Call]; {
		case !ok:
			return fmt.Errorf("%s: %w", j.Call, errors.ErrUnsupported)
		case j.isSingle() || lines.dir == "":
			err = j.forEach(func(name string) error { return run(ctx, j, lines.file, name) })
		default:
			err = run(ctx, j, lines.dir, "")
		}
		if err != nil || j.Call != callRead {
			return err
		}
		return checkDownloads(j)
	}
}

func checkDownloads(j job) error {
	for _, name := range j.Names {
		info, err := os.Stat(filepath.Join(j.Local, name))
		if err != nil {
			return err
		}
		if err := j.checkSize(info.Size()); err != nil {
			return err
		}
	}
	return nil
}
