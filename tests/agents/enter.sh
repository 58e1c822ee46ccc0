#!/bin/sh
# Run a command as an ordinary user who has four coding agents, pnpm, uv and the manual's grants:
#
#   sudo sh tests/agents/enter.sh bash
#
# The agents call their makers by default, so the network has only loopback, with the scripted model.
# All processes and files end with the command.
set -eu
top=$(realpath "$(dirname "$0")/../..")
agents=$top/.venv/agents

case ${AGENTS_STAGE:-} in
"")
    exec env -i AGENTS_STAGE=machine PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin LANG=C.UTF-8 \
        TERM="${TERM:-xterm}" unshare --net --mount --pid --fork --mount-proc --kill-child \
        sh "$top/tests/agents/enter.sh" "$@"
    ;;
machine)
    ip link set lo up
    for folder in /mnt /run /tmp; do
        case $top in "$folder"/*) ;; *) mount -t tmpfs agents $folder ;; esac
    done
    export AGENTS_STAGE=user HOME=/mnt/alice USER=alice SHELL=/bin/bash
    install -d -o 43210 -g 43210 $HOME
    echo "$USER:x:43210:43210::$HOME:$SHELL" >/run/passwd
    mknod -m 666 /run/fuse c 10 229
    mount --bind /run/passwd /etc/passwd
    mount --bind /run/fuse /dev/fuse
    setpriv --reuid 43210 --regid 43210 --clear-groups sh "$0" "$@"
    exit
    ;;
esac

cd
export PATH="$HOME/.local/bin:$PATH" OPENAI_API_KEY=scripted GEMINI_API_KEY=scripted
mkdir -p .local/bin .local/lib .local/share/uv/tools .config/nokv
ln -s "$agents/node_modules" .local/lib
ln -s "$agents/aider" .local/share/uv/tools/aider-chat
for program in codex gemini opencode pnpm; do ln -s ../lib/node_modules/.bin/$program .local/bin; done
ln -s ../share/uv/tools/aider-chat/bin/aider "$top/.venv/bin/nokv" "$top/.venv/bin/uv" .local/bin
sed -n '/^\[codex\]$/,/^```$/{/^```$/q;p}' "$top/docs/guides/sandbox.md" |
    sed 's|^read = \[|&"~/.local/bin/pnpm", "~/.local/lib/node_modules", "~/.local/bin/uv", |' \
        >.config/nokv/grants.toml
echo "PATH=$PATH" >.profile # Codex runs its commands in a login shell
git config --global user.name Alice
git config --global user.email alice@example.org

export GOOGLE_GEMINI_BASE_URL=http://localhost:8000
python=$(realpath "$agents/aider/bin/python")
sed -i "s|/aider-chat\"|&, \"${python%/bin/*}\"|" .config/nokv/grants.toml
sed -i 's/"GEMINI_API_KEY"/&, "GOOGLE_GEMINI_BASE_URL"/' .config/nokv/grants.toml
model=http://localhost:8000/v1
for home in . agents/codex agents/aider agents/gemini agents/opencode; do
    mkdir -p $home/.codex $home/.gemini $home/.config/opencode
    cat >$home/.codex/config.toml <<END
model = "scripted"
model_provider = "scripted"
model_providers.scripted = { name = "scripted", base_url = "$model", env_key = "OPENAI_API_KEY" }
$(printf 'projects."%s".trust_level = "trusted"\n' ~/project ~/one ~/two)
END
    cat >$home/.aider.conf.yml <<END
{ model: openai/gpt-4o, openai-api-base: "$model", show-release-notes: false, analytics-disable: true }
END
    cat >$home/.gemini/settings.json <<END
{ "model": { "name": "gemini-2.5-pro" }, "privacy": { "usageStatisticsEnabled": false },
  "general": { "enableAutoUpdate": false },
  "security": { "auth": { "selectedType": "gemini-api-key" }, "folderTrust": { "enabled": false } } }
END
    cat >$home/.config/opencode/opencode.json <<END
{ "model": "scripted/scripted", "provider": { "scripted": {
    "npm": "@ai-sdk/openai-compatible", "models": { "scripted": {} },
    "options": { "baseURL": "$model", "apiKey": "{env:OPENAI_API_KEY}" } } } }
END
done
"$top/.venv/bin/python" -I "$top/tests/agents/model.py" >model.log 2>&1
unset AGENTS_STAGE
exec "$@"
