# needs: rsync tar
list() { (cd "$1"; find . -printf '%P %y %m %n %s %U %G %T+ %l\n' | sort); }

mkdir source; cp "$SOURCE"/[a-l]*.py source; cd source
mkdir folder closed; touch folder/empty; chown 5:6 folder; chmod 2770 folder; chmod 0 closed
ln limits.py hard; ln -s limits.py soft; mkfifo fifo; chmod 4751 limits.py
touch -d 2001-02-03T04:05:06.789012345 limits.py folder; touch -hd 2002-01-01 soft
cd ..

cp -a source copied; list source > expected; list copied | diff expected -
tar cf all.tar --format=pax -C source .; mkdir unpacked; tar xpf all.tar -C unpacked
tar df all.tar -C unpacked; list unpacked | diff expected -
rsync -aH --modify-window=-1 source/ synced; list synced | diff expected -
rsync -aHi source/ synced; rsync -aHci source/ synced

echo changed >> source/events.py; rm source/hard; rsync -aHi --modify-window=-1 --delete source/ synced | sort
rsync -a --inplace source/events.py copied; cmp source/events.py copied/events.py
cp -u source/events.py copied; cp --backup=numbered source/events.py copied; ls copied
install -m 751 -o 3 -g 4 all.tar installed; stat -c '%a %u %g' installed
find copied -type f -delete; find copied | sort; find copied -delete
mv synced folder; rm -r folder source; ls -A
