// Command checker says whether a history of real clients is linearizable.
//
//	checker [-timeout 60s] [-html FILE] HISTORY
//
// HISTORY has one JSON object a line (see ../history.py, which writes it). Histories of different keys are checked
// apart from each other. The verdict is printed as one JSON object. The exit status is 0 for any verdict, and 2 when
// the history cannot be read. With -html, the first key that is not linearizable is drawn there.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"runtime"
	"sort"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
)

// verdict is the program's output. A key whose check timed out is undecided.
type verdict struct {
	Keys       int      `json:"keys"`
	Operations int      `json:"operations"`
	Illegal    []string `json:"illegal"`
	TimedOut   []string `json:"timed_out"`
	Longest    int      `json:"longest"`
}

// partition is the history of one key.
type partition struct {
	key     string
	model   porcupine.Model
	history []porcupine.Operation
	result  porcupine.CheckResult
}

func main() {
	timeout := flag.Duration("timeout", time.Minute, "for all keys together")
	html := flag.String("html", "", "where to draw the first key that is not linearizable")
	flag.Parse()
	if flag.NArg() != 1 {
		fail(fmt.Errorf("one history is expected, not %d", flag.NArg()))
	}
	file, err := os.Open(flag.Arg(0))
	if err != nil {
		fail(err)
	}
	partitions, err := read(file)
	if err != nil {
		fail(err)
	}
	check(partitions, time.Now().Add(*timeout))
	found := verdict{Keys: len(partitions), Illegal: []string{}, TimedOut: []string{}}
	for _, each := range partitions {
		found.Operations += len(each.history)
		found.Longest = max(found.Longest, len(each.history))
		switch each.result {
		case porcupine.Illegal:
			if len(found.Illegal) == 0 && *html != "" {
				draw(each, *html)
			}
			found.Illegal = append(found.Illegal, each.key)
		case porcupine.Unknown:
			found.TimedOut = append(found.TimedOut, each.key)
		}
	}
	if err := json.NewEncoder(os.Stdout).Encode(found); err != nil {
		fail(err)
	}
}

// read splits a history by key, in the order of the keys.
func read(from io.Reader) ([]*partition, error) {
	byKey := map[string]*partition{}
	lines := bufio.NewReader(from)
	for number := 1; ; number++ {
		line, err := lines.ReadBytes('\n')
		if err == io.EOF && len(line) == 0 {
			break
		}
		if err != nil {
			return nil, fmt.Errorf("line %d is not whole: %w", number, err)
		}
		var one record
		if err := json.Unmarshal(line, &one); err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		model, known := models[one.Model]
		if !known {
			return nil, fmt.Errorf("line %d: there is no model %q", number, one.Model)
		}
		each := byKey[one.Key]
		if each == nil {
			each = &partition{key: one.Key, model: model}
			byKey[one.Key] = each
		}
		each.history = append(each.history, one.operation())
	}
	partitions := make([]*partition, 0, len(byKey))
	for _, each := range byKey {
		partitions = append(partitions, each)
	}
	sort.Slice(partitions, func(i, j int) bool { return partitions[i].key < partitions[j].key })
	return partitions, nil
}

// check fills in the results, a key on each processor at a time.
func check(partitions []*partition, deadline time.Time) {
	work := make(chan *partition)
	var workers sync.WaitGroup
	for i := 0; i < runtime.GOMAXPROCS(0); i++ {
		workers.Add(1)
		go func() {
			defer workers.Done()
			for each := range work {
				left := max(time.Until(deadline), time.Millisecond) // 0 would mean no timeout
				each.result = porcupine.CheckOperationsTimeout(each.model, each.history, left)
			}
		}()
	}
	for _, each := range partitions {
		work <- each
	}
	close(work)
	workers.Wait()
}

func draw(each *partition, path string) {
	_, info := porcupine.CheckOperationsVerbose(each.model, each.history, time.Minute)
	if err := porcupine.VisualizePath(each.model, info, path); err != nil {
		fail(err)
	}
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, "checker:", err)
	os.Exit(2)
}
