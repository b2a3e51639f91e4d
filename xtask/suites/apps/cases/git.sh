#!/usr/bin/env bash
# History, a merge, gc, fsck, clones, and commits in four work trees at once.
set -euo pipefail

export HOME=$PWD GIT_CONFIG_NOSYSTEM=1
git config --global user.email test@example.org
git config --global user.name test
git init -q -b main origin
cd origin
for commit in {1..30}; do
    mkdir -p "d$((commit % 5))"
    for file in {1..10}; do echo "$commit.$file.$RANDOM" >"d$((commit % 5))/f$file"; done
    git add -A
    git commit -qm "$commit"
done
git checkout -q -b side HEAD~10
echo side >side
git add side
git commit -qm side
git merge -q main -m merge
git gc -q --prune=now
git fsck --full --strict
cd ..

git clone -q origin clone
git clone -q --no-hardlinks --bare origin bare
git -C clone worktree add -q ../old HEAD~3
[ "$(git -C clone rev-parse HEAD)" = "$(git -C bare rev-parse HEAD)" ]

# Concurrent `git worktree add` races with itself on any filesystem.
for branch in p{1..4}; do git -C origin worktree add -q -b "$branch" "../$branch" main; done
for branch in p{1..4}; do
    for commit in {1..5}; do
        echo "$commit" >"$branch/$branch.txt"
        git -C "$branch" add -A
        git -C "$branch" commit -qm "$commit"
    done &
done
wait
git -C origin fsck --full
for branch in p{1..4}; do [ "$(git -C origin rev-list --count "main..$branch")" = 5 ]; done
