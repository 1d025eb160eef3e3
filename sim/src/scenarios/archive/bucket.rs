//! A simulated object storage bucket. Its calls can fail before or after they take effect, and the
//! rest of the simulation keeps running while a call is in progress.

use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use mokv::backup::archive::ArchiveBucket;

use super::{ArchiveModel, ArchiveWorld, checks};

/// The party that uses a connection to the bucket. It determines which faults the calls suffer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BucketUser {
    /// The archiver with this number. Its calls take time, and can fail.
    Archiver(usize),
    /// An operator's command. Its calls take time, but do not fail.
    Operator,
    /// An operator's prune command that explicitly names this timeline.
    Remover(u32),
    /// The test's own checks. Their calls are instant, and do not fail.
    Checker,
}

pub(super) struct BucketConnection(ArchiveWorld, BucketUser);

impl BucketConnection {
    pub(super) fn open(world: &ArchiveWorld, user: BucketUser) -> Arc<dyn ArchiveBucket> {
        Arc::new(BucketConnection(world.clone(), user))
    }

    /// Simulates the latency of a call by running other steps of the simulation, and fails some
    /// calls of archivers.
    fn wait(&self) -> io::Result<()> {
        let BucketConnection(world, user) = self;
        if *user == BucketUser::Checker || world.model().faults_have_ended {
            return Ok(());
        } else if world.below(40) == 0 {
            let steps = if world.below(60) == 0 { 700 } else { 6 };
            (0..world.below(steps)).for_each(|_| world.step());
        }
        let model = &mut *world.model();
        let fails = model.prng.below(300) == 0 || model.now_ms < model.down_until_ms;
        let is_archiver = matches!(user, BucketUser::Archiver(_));
        if fails && is_archiver { Err(io::Error::other("it is down")) } else { Ok(()) }
    }

    fn call<T>(&self, effect: impl FnOnce(&mut ArchiveModel) -> io::Result<T>) -> io::Result<T> {
        self.wait()?;
        let result = effect(&mut self.0.model());
        self.wait().and(result)
    }

    fn put(&self, model: &mut ArchiveModel, name: &str, bytes: Bytes) -> io::Result<()> {
        if model
            .capacity
            .is_some_and(|it| model.now_ms < it.0 && model.used_bytes() + bytes.len() > it.1)
        {
            return Err(ErrorKind::StorageFull.into());
        }
        model.trace(format_args!("put {name}"));
        model.objects.insert(name.to_owned(), bytes);
        Ok(())
    }
}

impl ArchiveBucket for BucketConnection {
    fn now_ms(&self) -> u64 {
        match self.1 {
            BucketUser::Archiver(number) => self.0.model().now(number).wall_ms,
            BucketUser::Operator | BucketUser::Remover(_) | BucketUser::Checker => {
                self.0.model().now_ms
            }
        }
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        let folder = |name: &String| Some(name.split_once('/')?.0.to_owned());
        let mut folders: Vec<_> =
            self.call(|it| Ok(it.objects.keys().filter_map(folder).collect()))?;
        folders.dedup();
        Ok(folders)
    }

    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let prefix = format!("{folder}/");
        let mut after = Some(format!("{folder}/{after}"));
        while let Some(last) = after.take() {
            self.call(|model| {
                let rest = model.objects.range(last + "\0"..);
                for (at, (name, bytes)) in
                    rest.take_while(|it| it.0.starts_with(&prefix)).take(16).enumerate()
                {
                    each(&name[prefix.len()..], bytes.len() as u64);
                    after = (at == 15).then(|| name.clone());
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        self.read_each(&[(name.to_owned(), range)]).remove(0)
    }

    fn read_each(&self, wanted: &[(String, Option<Range<u64>>)]) -> Vec<io::Result<Bytes>> {
        let is_up = self.wait().is_ok();
        let model = self.0.model();
        let read = |(name, range): &(String, Option<Range<u64>>)| {
            is_up.ok_or(ErrorKind::TimedOut)?;
            let bytes = model.objects.get(name).ok_or(ErrorKind::NotFound)?;
            let Range { start, end } = range.clone().unwrap_or(0..u64::MAX);
            Ok(bytes.slice(start as usize..bytes.len().min(end as usize)))
        };
        wanted.iter().map(read).collect()
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool> {
        self.call(|model| match model.objects.contains_key(name) {
            true => Ok(false),
            false => self.put(model, name, bytes).map(|()| true),
        })
    }

    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64> {
        let mut bytes = Vec::new();
        let len = content.read_to_end(&mut bytes)?;
        self.call(|model| self.put(model, name, bytes.into())).map(|()| len as u64)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        self.wait()?;
        let is_partial = !self.0.model().faults_have_ended && self.0.below(20) == 0;
        checks::check_deletion(&self.0, self.1, || {
            for name in names.iter().filter(|_| !is_partial || self.0.below(2) == 0) {
                self.0.model().trace(format_args!("delete {name}"));
                self.0.model().objects.remove(name);
            }
        });
        if is_partial { Err(ErrorKind::TimedOut.into()) } else { self.wait() }
    }
}
