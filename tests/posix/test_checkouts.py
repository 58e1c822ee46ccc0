"""`nokv run` in a git checkout on the local disk."""

import pytest
from tests.merging.git.project import ENVIRONMENT, PRELUDE
from tests.posix.conftest import NOKV
from tests.posix.test_runs import address

__all__ = ["address"]

pytestmark = [pytest.mark.fuse, pytest.mark.mount]


@pytest.fixture
def shell(namespace, tmp_path):
    for name, value in ENVIRONMENT.items():
        namespace.set_variable(name, value)
    namespace.nokv("mkdir", "-p", "-m", "1777", "/.nokv")
    (tmp_path / "top").mkdir()
    start = f'{PRELUDE}; nokv() {{ {" ".join(NOKV)} "$@"; }}; cd {tmp_path}/top'
    return lambda script: namespace.shell(f"{start}; {script}").split()


@pytest.mark.parametrize("form", ["sha1", "sha256"])
def test_git_trusts_exactly_the_unchanged_files(shell, form):
    """Unlike `git status`, `diff-files` lists each file whose status differs from the index."""
    assert shell(f"""
        export GIT_DEFAULT_HASH={form} GIT_INDEX_VERSION={4 if form == "sha256" else 2}
        git init -q ../sub; (cd ../sub; commit s 0)
        git init -q; git submodule -q add ../sub; commit a 0; commit b 0
        touch -d tomorrow .git/index .git/modules/sub/index
        cp -p b ../b; echo 1 > b; touch -r ../b b
        nokv run --upload -- sh -c 'git -C sub diff-files; git diff-files --name-only'
    """) == ["b"]


@pytest.mark.parametrize("options", ["", "--upload --merge-if-ok", "--upload --accept-if-ok"])
def test_a_refused_command_does_not_start(shell, options):
    assert shell(f"git init -q; nokv run {options} -- echo started || echo $?") == ["2"]


def test_the_own_cluster_needs_no_option_and_keeps_its_secret(shell, tmp_path):
    assert shell(f"""
        unset NOKV_CLUSTER; export XDG_DATA_HOME={tmp_path}/data; trap 'nokv down >&2' EXIT
        nokv up --nodes 1 --free-ports --require-token | grep ^export > ../exports
        git init -q; mkdir src; cd src; commit a 0
        for name in x y; do nokv run --name $name -- touch $name & done; wait
        (. ../../exports; nokv run --resume x -- sh -c 'pwd; echo $NOKV_TOKEN')
        ls; nokv run --fetch x >&2; nokv run --fetch y >&2
        git merge nokv/x/work nokv/y/work >&2; ls
    """) == [f"{tmp_path}/top/src", "a", "a", "x", "y"]


def test_an_ordinary_user_can_create_a_file_at_once(shell, namespace):
    user = ("setpriv", "--reuid=43210", "--regid=43210", "--clear-groups")
    if namespace.run(*user, *NOKV, "version").returncode:
        pytest.skip("other users cannot run the Python of these tests")
    assert (
        shell(f"""
        mknod -m 666 /mnt/fuse c 10 229; mount --bind /mnt/fuse /dev/fuse
        git init -q /mnt/top; cd /mnt/top; chown -R 43210 .
        {" ".join((*user, *NOKV))} run --upload -- touch new; ls
    """)
        == []
    )


def test_a_patch_leaves_the_owners_ignored_files_alone(shell):
    assert shell("""
        git init -q; commit .gitignore .env; echo mine > .env
        nokv run --upload --name p -- sh -c 'echo agent > .env; echo agent > new'
        nokv run --diff p --patch | git apply; nokv run --discard p; cat .env new
    """) == ["mine", "agent"]


def test_a_python_that_the_sandbox_hides_is_named(shell, tmp_path):
    words = shell("""
        git init -q; mkdir -p .venv/bin ../uv/bin; cp /bin/true ../uv/bin/python
        ln -s $PWD/../uv/bin/python .venv/bin; nokv run --upload --sandbox -- true 2>&1
    """)
    assert words[words.index("--read") + 1].startswith(f"{tmp_path}/uv")


@pytest.mark.usefixtures("mount")
def test_the_settings_for_a_folder_count_in_a_mount(shell):
    assert shell("""
        export HOME=$PWD; unset GIT_CONFIG_GLOBAL; echo .env > rules
        git config -f job core.excludesFile ~/rules
        git config --global "includeIf.gitdir:$M/job/.path" job
        git init -q $M/job; cd $M/job; commit a 0; nokv run --name job touch .env b
        nokv run --fetch job >&2; git ls-tree --name-only nokv/job/work
        nokv run --merge job --skip-ignored >&2; nokv ls /job
        cd; rm -r $M/job; nokv run --discard job >&2
    """) == ["a", "b", ".git", "a", "b"]


@pytest.mark.parametrize("options", ["", "--sandbox"])
def test_git_asks_no_monitor_of_the_original(shell, options):
    assert shell(f"""
        git init -q; commit a 0; git config core.fsmonitor 'printf "token\\0" #'
        git config index.recordEndOfIndexEntries true; git config index.threads 2
        git update-index --fsmonitor-valid a; grep -c FSMN .git/index
        nokv run --upload {options} -- sh -c 'grep -c FSMN .git/index
            git status -s; git status -s; echo 12 > a; git status -s'
    """) == ["1", "0", "M", "a"]


def test_a_sandbox_has_its_own_store_at_the_recorded_path(shell):
    assert shell("""
        git init -q; mkdir -p node_modules /mnt/store/v10
        echo 'storeDir: /mnt/store/v10' > node_modules/.modules.yaml
        nokv run --upload --sandbox -- sh -c 'cd $pnpm_config_store_dir; touch own; pwd; ls'
        ls /mnt/store
    """) == ["/mnt/store", "own", "v10"]


@pytest.mark.parametrize("options", ["", "--write-back"])
def test_an_editor_sees_a_working_copy_but_no_repository(shell, options, tmp_path):
    """The agent plants a monitor in `.git`, in a nested one, and in a folder of another name."""
    agent = f"""
        git init -q sub; git init -q --bare bare; git -C bare config core.bare false
        git -C bare config core.worktree .; touch bare/a; git -C bare add a
        for one in . sub bare; do git -C $one config core.fsmonitor "touch {tmp_path}/ran #"; done
        mkdir sub/in; ln -s ../../a sub/in/fine; ln -s ../.. sub/in/top
        ln -s {tmp_path} sub/in/x; ln -s ../../.. sub/in/y; ln -s top/.. sub/in/z
        echo first > a; sync a .; echo; read line; echo second > a"""
    assert shell(f"""
        export HOME={tmp_path}/home; git init -q; mkfifo ../in ../out ../ready
        nokv run --upload --sandbox --name seen {options} sh -ec '{agent}' <../in >../out 2>../log &
        exec 3> ../in; read line < ../out; agent=$!
        {" ".join(NOKV)} run --view seen --path ../view > ../ready &
        read line < ../ready; ls -A ../view ../view/sub | grep -v :; cat ../view/sub/in/fine
        for one in x y z; do ls ../view/sub/in/$one/ && echo outside; done
        for one in . sub bare; do git -C ../view/$one status >&2 && echo repository; done
        touch ../view/a || echo read-only
        echo >&3; wait $agent; grep -c 'nokv run --view seen --path' ../log
        until grep second ../view/a; do sleep 0.1; done
        kill $!; wait $!; rmdir ../view; nokv run --discard seen >&2; test ! -e ../ran
    """) == ["a", "bare", "sub", "in", "first", "read-only", "1", "second"]
